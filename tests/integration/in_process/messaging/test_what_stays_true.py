"""A client is shown only what a crash cannot undo, and waits for no more than that (P24)."""

import asyncio
import contextvars
import itertools
import threading
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from cleancut import Agent, CallTimeout, Context, Rejected, WorkflowContext, handler, value, workflow
from cleancut.testing import Cluster
from participant.machine.events import EpochWanted
from participant.machine.machine import ParticipantMachine
from participant.runtime.execution import workflow_ends
from tests.support.waiting import until

DRAWS = itertools.count(1)
ENDED = []
"""The results that runs of `raffle` have returned or raised."""


@dataclass
class Block:
    pass


@dataclass
class Show:
    pass


@dataclass
class Close:
    rejects: bool = False


class Card(Agent, kind="card"):
    standing = value(str, default="active")

    @handler
    def on_block(self, ctx: Context, block: Block) -> None:
        self.standing = "blocked"

    @handler
    def on_close(self, ctx: Context, close: Close) -> None:
        """A turn that changes nothing."""

    @handler(read_only=True)
    def on_show(self, ctx: Context, show: Show) -> str:
        return self.standing


@workflow
async def raffle(ctx: WorkflowContext) -> str:
    """Each run has another result, so one that was undone can be told from its repetition."""
    close = await ctx.receive(Close)
    ENDED.append(result := f"ticket {next(DRAWS)}")
    if close.rejects:
        raise Rejected(result)
    return result


@contextmanager
def stalled_disk(participant):
    """No write of this participant's log ends inside the block."""
    backend = participant._running().log.home
    write = backend.write
    released = threading.Event()
    backend.write = lambda runs, sync: (released.wait(), write(runs, sync=sync))
    try:
        yield
    finally:
        released.set()


async def end_raffle(cluster, name, close=Close()):  # noqa: B008 - it is never changed
    """Run a raffle to its end, without a call, which would wait for an epoch."""
    ENDED.clear()
    await cluster.client.start(raffle, name)
    await cluster.client.ingest(f"raffle/{name}", close)
    await cluster.idle()
    assert len(ENDED) == 1
    return cluster.client.workflow(raffle, name)


async def outcome_of(handle):
    try:
        return await handle.result(30)
    except Rejected as error:
        return str(error)


async def listed(cluster, state):
    return [handle.name async for handle in cluster.client.workflows(raffle, state=state, partial=True)]


async def test_a_read_waits_for_the_commit_of_its_own_agent_and_of_no_other(tmp_path):
    async with Cluster([Card("ann"), Card("bob")], durability="turn", local=str(tmp_path)) as cluster:
        host = cluster.participants["p1"]
        await cluster.idle()
        await host._running().turn_log.covered()  # the agents' first turns
        with stalled_disk(host):
            host.ingest_nowait("card/ann", Block())
            await until(lambda: cluster["card/ann"].standing == "blocked")
            read = asyncio.ensure_future(host.client.call("card/ann", Show()))
            # This read is made later, and takes as many iterations of the loop.
            assert await asyncio.ensure_future(host.client.call("card/bob", Show())) == "active"
            assert not read.done()
        assert await read == "blocked"


@contextmanager
def no_epochs(monkeypatch):
    """No participant asks for an epoch inside the block."""
    step = ParticipantMachine.step
    with monkeypatch.context() as patched:
        patched.setattr(
            ParticipantMachine,
            "step",
            lambda machine, event, now: [] if isinstance(event, EpochWanted) else step(machine, event, now),
        )
        yield


async def test_what_a_read_has_shown_is_in_an_epoch():
    async with Cluster(Card("ann")) as cluster:
        await cluster.epoch()
        await cluster.send("card/ann", Block())
        await cluster.idle()
        assert await cluster.client.call("card/ann", Show()) == "blocked"
        newest = cluster.participants["p1"]._running().machine.newest_epoch
        await cluster.restore(await cluster.committed(newest))
        assert cluster["card/ann"].standing == "blocked"


async def test_a_read_of_an_unchanged_agent_needs_no_epoch(monkeypatch):
    async with Cluster([Card("saved"), Card("new"), Card("changed")]) as cluster:
        await cluster.call("card/saved", Block())
        with no_epochs(monkeypatch):
            await cluster.send("card/saved", Close())
            await cluster.send("card/changed", Block())
            await cluster.idle()
            assert await cluster.client.call("card/saved", Show()) == "blocked"
            assert await cluster.client.call("card/new", Show()) == "active"
            with pytest.raises(CallTimeout):
                await cluster.client.call("card/changed", Show(), timeout=0.2)


async def test_a_read_runs_again_if_a_rollback_undoes_what_it_was_about_to_show(monkeypatch):
    async with Cluster(Card("ann")) as cluster:
        before = await cluster.epoch()
        host = cluster.participants["p1"]
        with no_epochs(monkeypatch):
            await cluster.send("card/ann", Block())
            await cluster.idle()
            read = asyncio.ensure_future(host.client.call("card/ann", Show()))
            await until(lambda: host.statistics()["reads"])
            await cluster.restore(before)
        assert await read == cluster["card/ann"].standing == "active"


async def test_a_host_that_cannot_confirm_its_lease_says_so_and_answers_once_it_can(monkeypatch):
    async with Cluster(Card("ann")) as cluster:
        host = cluster.participants["p1"]

        async def unconfirmed():
            return False

        with monkeypatch.context() as patched:
            patched.setattr(host._running().lease, "confirm", unconfirmed)
            read = asyncio.ensure_future(host.client.call("card/ann", Show()))
            with pytest.raises(CallTimeout, match="p1 may have been replaced"):
                await host.client.call("card/ann", Show(), timeout=2)
            assert not read.done()
        assert await read == "active"


@pytest.mark.parametrize("close", [Close(), Close(rejects=True)], ids=["returned", "rejected"])
async def test_a_result_survives_a_rollback_in_a_cluster_that_takes_no_epochs_by_itself(tmp_path, close):
    async with Cluster(hosts=[raffle], local=str(tmp_path)) as cluster:
        await cluster.epoch()
        handle = await end_raffle(cluster, "a", close)
        shown = await outcome_of(handle)
        newest = cluster.participants["p1"]._running().machine.newest_epoch
        await cluster.restore(await cluster.committed(newest))
        assert await outcome_of(handle) == shown


async def test_the_list_of_tasks_asks_for_the_epoch_that_makes_an_end_durable(tmp_path):
    async with Cluster(hosts=[raffle], local=str(tmp_path)) as cluster:
        await end_raffle(cluster, "a")
        await until(lambda: listed(cluster, "done"))
        assert cluster.participants["p1"]._running().machine.newest_epoch > 0


@pytest.mark.parametrize("close", [Close(), Close(rejects=True)], ids=["returned", "rejected"])
async def test_while_no_epoch_commits_a_new_end_is_listed_as_running_and_an_old_one_as_it_is(
    tmp_path, monkeypatch, close
):
    async with Cluster(hosts=[raffle], local=str(tmp_path)) as cluster:
        old = await end_raffle(cluster, "old")
        result = await old.result(30)
        new = await end_raffle(cluster, "new", close)
        with no_epochs(monkeypatch), monkeypatch.context() as patched:
            patched.setattr(workflow_ends, "WAIT_SECONDS", 0.01)
            assert await old.result(30) == result
            assert await listed(cluster, "running") == ["new"]
            assert await listed(cluster, "done") == ["old"]
            waiting = asyncio.ensure_future(outcome_of(new))
            with pytest.raises(CallTimeout):
                await new.result(0.2)
        await cluster.epoch()
        assert await waiting == ENDED[0]


async def test_the_list_of_tasks_shows_an_end_that_the_turn_log_lacks_as_running(tmp_path, monkeypatch):
    monkeypatch.setattr(workflow_ends, "WAIT_SECONDS", 0.01)
    async with Cluster(hosts=[raffle], durability="turn", local=str(tmp_path)) as cluster:
        host = cluster.participants["p1"]
        await cluster.client.start(raffle, "a")
        await cluster.idle()
        with stalled_disk(host):
            host.ingest_nowait("raffle/a", Close())
            await until(lambda: cluster["raffle/a"].outcome)
            assert await listed(cluster, "done") == []
            assert await listed(cluster, "running") == ["a"]
        await until(lambda: listed(cluster, "done"))


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_a_step_can_read_and_fetch_a_result_while_its_own_turn_is_open(tmp_path, durability):
    async def look() -> list[str]:
        # A task without the turn's context stands for a service that the step calls, and that asks the cluster.
        async def ask():
            return [await team.call("card/ann", Show()), await team.workflow(raffle, "a").result(30)]

        return await asyncio.create_task(ask(), context=outside)

    class Clerk(Agent, kind="clerk"):
        @handler
        async def on_show(self, ctx: Context, show: Show) -> list[str]:
            return await ctx.step(look, repeatable=True)

    outside = contextvars.copy_context()
    async with Cluster(
        [Card("ann"), Clerk("a")], hosts=[raffle], durability=durability, local=str(tmp_path)
    ) as cluster:
        team = cluster.participants["p1"].client
        await end_raffle(cluster, "a")
        assert await cluster.call("clerk/a", Show()) == ["active", ENDED[0]]
