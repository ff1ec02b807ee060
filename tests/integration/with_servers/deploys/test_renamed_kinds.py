"""A cluster refuses a worker that seems to rename a kind, and admits ordinary deploys."""

import pytest
from msgspec import Struct

from cleancut import Agent, Say, handler, message, workflow
from cleancut.testing import Cluster
from tests.support.clusters.operator_world import shop
from tests.support.clusters.workers import PATIENCE
from tests.support.programs.worker_program import Add, Counter

REFUSAL = "the new kind tally seems to replace counter, and its agents would start empty"


class Tally(Counter, kind="tally"):
    pass


class DeclaredTally(Counter, kind="tally", renamed_from=("counter",)):
    pass


class Echo(Agent, kind="echo"):
    @handler
    def on_say(self, ctx, say: Say) -> str:
        return say.text


@pytest.mark.parametrize("renamed", [Tally, DeclaredTally])
async def test_a_rolling_rename_is_refused_unless_it_is_declared(renamed, tmp_path):
    async with shop(tmp_path) as site:
        old = await site.join("old", hosts=[Counter])
        await old.call("counter/ann", Add())
        for total in (2, 3):
            assert REFUSAL in await site.refusal_of("new", hosts=[renamed])
            assert await old.call("counter/ann", Add()) == total
        await site.join("new", hosts=[renamed], new_kinds=["tally"])


@pytest.mark.parametrize("renamed", [Tally, DeclaredTally])
async def test_a_refusal_after_a_crash_keeps_the_logged_turns(renamed, tmp_path):
    async with shop(tmp_path, durability="turn", recovery="auto") as site:
        settings = {"durability": "turn"}
        old = await site.join("p1", Counter("ann"), **settings)
        await old.call("counter/ann", Add())
        await site.crash("p1")
        for _ in range(2):
            assert REFUSAL in await site.refusal_of("p1", renamed("ann"), **settings)
        new = await site.join("p1", DeclaredTally("counter/ann"), **settings)
        assert await new.call("counter/ann", Add()) == 2


async def test_a_declared_agent_does_not_start_before_the_refusal(tmp_path):
    started = []

    class Eager(Counter, kind="tally"):
        def on_start(self, ctx):
            started.append(self.id)

    async with shop(tmp_path) as site:
        old = await site.join("old", Counter("ann"))
        await old.call("counter/ann", Add())
        assert REFUSAL in await site.refusal_of("new", Eager("ann"))
        assert not started


async def test_a_mixed_fleet_adds_a_kind_and_reverts_that(tmp_path):
    async with shop(tmp_path) as site:
        await site.join("echo", hosts=[Echo])
        old = await site.join("v1", hosts=[Counter])
        await old.call("counter/ann", Add())
        new = await site.join("v2", hosts=[Counter, Tally])
        await old.leave()
        reverted = await site.join("v1-again", hosts=[Counter])
        await new.leave()
        assert await reverted.call("counter/ann", Add()) == 2


async def test_a_restore_and_its_preview_agree_on_a_withdrawn_kind(tmp_path):
    async with shop(tmp_path) as site:
        await site.join("v1", hosts=[Counter])
        _, taken, _ = await site.made.call("POST", "/v1/epochs", {"wait": True})
        route = f"/v1/epochs/{taken['epoch']}"
        new = await site.join("v2", hosts=[Counter, Tally])
        await new.call("tally/ann", Add())
        await new.leave()
        for allowed in (False, True):
            body = {"allow_unclaimed": allowed, "allow_reordering": True}
            _, plan, _ = await site.made.call("POST", f"{route}/check", body)
            status, result, _ = await site.made.call("POST", f"{route}/restore", body)
            assert plan["ok"] is allowed, plan["problems"]
            assert (status < 300) is allowed, result
            assert allowed or "tally/*" in plan["problems"][0]


def test_one_former_name_may_be_a_string():
    @message("increase", renamed_from="add one")
    class Increase(Struct):
        pass

    class Total(Agent, kind="total", renamed_from="counter"):
        pass

    assert Total("counter/ann").id == "counter/ann"
    assert ("increase", 1, ("add one",)) in vars(Increase).values()


async def test_stateless_workers_may_handle_the_same_message(tmp_path):
    class Parrot(Echo, kind="parrot"):
        pass

    async with shop(tmp_path) as site:
        await site.join("echo", hosts=[Echo])
        parrot = await site.join("parrot", hosts=[Parrot])
        assert await parrot.call("parrot/ann", Say("hello")) == "hello"


async def test_workflows_are_told_apart_by_their_arguments(tmp_path):
    async def refund(ctx, order: str) -> None:
        pass

    async def report(ctx, year: int) -> None:
        pass

    async with shop(tmp_path) as site:
        refunds = await site.join("refunds", hosts=[flow := workflow(refund)])
        await (await refunds.client.start(flow, "first", "order 1")).result()
        await site.join("reports", hosts=[workflow(report)])
        assert "repay seems to replace refund" in await site.refusal_of("new", hosts=[workflow(kind="repay")(refund)])


async def test_a_test_cluster_needs_no_declaration():
    async with Cluster(Counter("ann"), DeclaredTally("bob")) as cluster:
        assert await cluster.call("tally/bob", Add()) == 1


@pytest.mark.thorough
@pytest.mark.parametrize("old_worker", ["running", "stopped", "killed"])
def test_a_worker_with_a_database_exits_with_remedies_that_work(workers, old_worker):
    def start(names, **settings):
        return workers.start(program="tests.support.programs.renamed_worker", names=names, **settings)[0]

    old = start({"kind": "counter"})
    assert old.call("counter/ann", Add()) == 1
    if old_worker == "stopped":
        old.stop()
    elif old_worker == "killed":
        old.kill()
    for former in ([], ["counter"], []):
        refused = start({"kind": "tally", "renamed_from": former}, wait=False)
        assert refused.process.wait(PATIENCE) == 1
        assert REFUSAL in refused.log.read_text()
    assert start({"kind": "counter"}).call("counter/ann", Add()) == 2
    assert start({"kind": "tally"}, new_kinds=["tally"]).call("tally/ann", Add()) == 1
