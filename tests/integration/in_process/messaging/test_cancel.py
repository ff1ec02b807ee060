"""Cancelling a turn or a message, also through crashes and rollbacks."""

import asyncio
import threading
from collections import Counter

import pytest

from participant import Agent, CallCancelled, Context, handler, value
from participant.testing import Cluster
from protocol.errors import LimitExceeded, Refused
from tests.integration.in_process.messaging.cancellable_chat import WORLD, Block, Chat, Note, Work, do
from tests.support.waiting import until


@pytest.fixture(autouse=True)
def world():
    WORLD.__init__()
    return WORLD


@pytest.fixture(params=["epoch", "turn"])
async def cluster(request, tmp_path):
    async with Cluster(Chat("ann"), Chat("bob"), local=str(tmp_path), durability=request.param) as cluster:
        cluster.durability = request.param
        yield cluster
        assert not cluster.dead_letters
        assert cluster.statistics()["mailbox_bytes"] == 0


async def start(cluster, message, token="m", agent="chat/ann", **more):
    """Give a call to its agent, and wait for no reply."""
    gate = cluster.participant_of(agent)._running().input
    await gate.take(agent, message, token, call=True, **more)


async def come_back(cluster):
    await cluster.crash("p1")
    await (cluster.resume() if cluster.durability == "turn" else cluster.restore())


async def is_cancelled(cluster, message, token="m"):
    with pytest.raises(CallCancelled, match="chat/ann was cancelled"):
        await cluster.call("chat/ann", message, token=token)


async def test_a_cancelled_turn_is_undone_and_only_its_repeatable_steps_are_stopped(cluster, world):
    world.slow = {"model", "charge"}
    await start(cluster, Work("a", "both"))
    await until(lambda: world.begun["model"] and world.begun["charge"] and cluster.questions())
    (question,) = cluster.questions()
    assert await cluster.participant_of("chat/ann").cancel("chat/ann")
    world.slow = {"model"}
    await is_cancelled(cluster, Work("a", "both"))
    assert cluster["chat/ann"].lines == []
    assert cluster.questions() == ()
    assert world.stopped == {"model": 1}
    with pytest.raises(Refused, match="cancelled"):
        await cluster.answer(question.token, "yes")
    world.slow = set()
    participant = cluster.participant_of("chat/ann")

    async def nothing_open():
        return not await participant.effects()

    await until(nothing_open)
    assert world.done == {"book a": 1, "charge": 1}
    assert not await cluster.cancel("chat/ann")
    assert not await cluster.cancel("chat/ann", "m")
    assert cluster.statistics()["turns_failed"] == 0


@pytest.mark.parametrize("waits", ["model", "question", "sleep", "call"])
@pytest.mark.parametrize("cleans_up", [False, True])
async def test_a_turn_that_runs_again_is_cancelled_at_the_same_place(cluster, world, waits, cleans_up):
    world.slow = {"model"}
    await start(cluster, Work("a", waits, cleans_up))
    await until(lambda: world.begun["model"] or cluster.questions() or (waits == "sleep" and world.done["book a"]))
    if waits == "sleep":
        await cluster.idle()
    await cluster.cancel("chat/ann")
    await cluster.idle()
    world.slow = set()
    await cluster.send("chat/ann", Work("later"))
    expected = {"book a": 1, "book later": 1, "model": 1, "send later": 1} | ({"refund a": 1} if cleans_up else {})
    if waits == "call":
        expected |= {"book inner": 1, "refund inner": 1}
    for again in (come_back, lambda cluster: cluster.restore(), None):
        await cluster.idle()
        assert cluster["chat/ann"].lines == (["a", "cleaned up", "later"] if cleans_up else ["later"])
        assert cluster["chat/bob"].lines == (["inner", "cleaned up"] if waits == "call" else [])
        assert world.done == expected
        assert cluster.questions() == ()
        assert world.begun["model"] == 1 + (waits == "model")
        if again is not None:
            await again(cluster)


@pytest.mark.parametrize("with_epoch", [False, True])
async def test_a_crash_while_a_handler_cleans_up_lets_it_finish_that(cluster, world, with_epoch):
    world.slow = {"refund a"}
    await start(cluster, Work("a", "question", cleans_up=True))
    await until(cluster.questions)
    await cluster.cancel("chat/ann", "m")
    await until(lambda: world.begun["refund a"])
    assert await cluster.cancel("chat/ann")
    epoch = await cluster.epoch() if with_epoch else None
    await cluster.crash("p1")
    world.slow = set()
    await (cluster.resume() if cluster.durability == "turn" else cluster.restore(epoch))
    assert await cluster.call("chat/ann", Work("a", "question", cleans_up=True), token="m") == "cleaned up"
    assert world.done == {"book a": 1, "refund a": 1}
    assert cluster.questions() == ()


async def test_turn_cancelled_after_a_crash_first_replays_to_the_interrupted_step(cluster, world):
    world.slow = {"send a"}
    await start(cluster, Work("a", "quick call", cleans_up=True))
    await until(lambda: world.begun["send a"])
    await come_back(cluster)
    assert await cluster.cancel("chat/ann", "m")
    await cluster.idle()
    assert cluster["chat/ann"].lines == ["a", "cleaned up"]
    assert cluster.participant_of("chat/ann").parked == ()


async def test_a_message_that_waits_is_dropped_at_once_and_permanently(cluster, world):
    await start(cluster, Work("a", "question"), "first")
    await start(cluster, Note("b"))
    await asyncio.gather(*(cluster.send("chat/ann", Note("")) for _ in range(300)))
    assert await cluster.cancel("chat/ann", "m")
    await is_cancelled(cluster, Note("b"))
    await cluster.answer(cluster.questions()[0].token, "yes")
    for _ in range(2):
        await cluster.idle()
        assert cluster["chat/ann"].lines == ["a"] + [""] * 300
        await cluster.restore()
    await cluster.idle()


async def test_no_turn_starts_after_a_rollback_until_cancellations_are_replayed(cluster, world):
    await start(cluster, Work("a", "question"), "first")
    await start(cluster, Work("b"))
    await until(cluster.questions)
    epoch = await cluster.epoch()
    await cluster.cancel("chat/ann", "m")
    await cluster.answer(cluster.questions()[0].token, "yes")
    await cluster.idle()
    await cluster.restore(epoch)
    await cluster.idle()
    assert cluster["chat/ann"].lines == ["a"]
    assert world.begun["book b"] == 0


async def test_an_early_cancellation_waits_for_its_input_even_if_the_agent_sleeps(tmp_path):
    async with Cluster(hosts=[Chat], local=str(tmp_path), idle_after=1) as cluster:
        assert not await cluster.cancel("chat/ann")
        assert not await cluster.cancel("chat/ann", "m")
        await cluster.idle()
        epoch = await cluster.epoch()
        await cluster.advance(3)
        assert cluster.statistics()["agents_asleep"] == 1
        await is_cancelled(cluster, Note("a"))
        await cluster.restore(epoch)
        await is_cancelled(cluster, Note("a"))
        with pytest.raises(LimitExceeded, match="token"):
            await cluster.cancel("chat/ann", "")
        assert cluster["chat/ann"].lines == []


@pytest.mark.parametrize("cleans_up", [False, True])
@pytest.mark.parametrize("waits", ["model", "charge"])
async def test_a_turn_that_waits_for_its_retry_or_is_parked_is_not_tried_again(cluster, world, waits, cleans_up):
    world.broken = {waits}
    await start(cluster, Work("a", waits, cleans_up))
    participant = cluster.participant_of("chat/ann")
    await until(lambda: participant.retrying)
    if waits == "charge":
        await cluster.advance(5)
        assert participant.parked
    world.broken = set()
    assert await cluster.cancel("chat/ann")
    await cluster.idle()
    assert cluster["chat/ann"].lines == (["a", "cleaned up"] if cleans_up else [])
    assert world.begun[waits] == 1
    assert world.done["refund a"] == cleans_up
    assert participant.parked == ()
    assert participant.retrying == ()
    assert len(await participant.effects()) == (waits == "charge"), "a step in doubt stays visible"


class Hasty(Agent, kind="hasty"):
    done = value(bool, default=False)

    @handler
    async def on_work(self, ctx: Context, work: Work) -> None:
        try:
            await ctx.step(do, "book")
        except asyncio.CancelledError:
            await ctx.step(do, "refund")
            raise
        if ctx.attempt == 1:
            raise OSError
        self.done = True


async def test_a_cancelled_turn_whose_next_attempt_books_its_side_effect_stands(world):
    async with Cluster(Hasty("a")) as cluster:
        await cluster.send("hasty/a", Work("a"))
        await until(lambda: cluster.participants["p1"].retrying)
        assert await cluster.cancel("hasty/a")
        await cluster.advance(5)
        assert cluster["hasty/a"].done is True
        assert world.done == {"book": 1}
        assert cluster.statistics()["turns_cancelled"] == 0


class Writer(Agent, kind="writer"):
    lines = value(list[str], default=[])

    @handler
    async def on_work(self, ctx: Context, work: Work) -> None:
        if not ctx.committed:
            self.lines.append("user")
            await ctx.commit()
        if ctx.committed == 1:
            self.lines.append(await ctx.step(do, "first"))
            await ctx.commit()
        self.lines.append("draft")

        async def aide() -> None:
            await asyncio.gather(ctx.step(do, "model", repeatable=True), ctx.ask("well?"))

        try:
            await ctx.step(aide, idempotent=True)
        except asyncio.CancelledError:
            if ctx.cancelled and work.cleans_up:
                await ctx.step(do, f"refund {ctx.cancelled}")
                await ctx.commit()
            raise

    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        while True:
            self.lines = [str(ctx.committed)]
            await ctx.commit()


@pytest.mark.parametrize("durability", ["epoch", "turn"])
@pytest.mark.parametrize("cleans_up", [False, True])
async def test_a_cancelled_turn_is_undone_to_its_last_commit_and_its_inner_steps_end(
    tmp_path, world, durability, cleans_up
):
    world.slow = {"model"}
    async with Cluster(Writer("a"), local=str(tmp_path), durability=durability) as cluster:
        cluster.durability = durability
        await start(cluster, Work("a", cleans_up=cleans_up), agent="writer/a")
        await until(lambda: world.begun["model"] and cluster.questions())
        assert await cluster.cancel("writer/a")
        for again in (come_back, lambda cluster: cluster.restore(), None):
            await cluster.idle()
            assert cluster["writer/a"].lines == ["user", "first", *["draft"] * cleans_up]
            assert world.begun == {"first": 1, "model": 1} | ({"refund True": 1} if cleans_up else {})
            assert world.stopped == {"model": 1}
            assert await cluster.participants["p1"].effects() == ()
            if again is not None:
                await again(cluster)
        with pytest.raises(CallCancelled):
            await cluster.call("writer/a", Work("a", cleans_up=cleans_up), token="m")


async def test_a_loop_that_only_commits_is_cancelled_at_the_same_commit_after_a_rollback(tmp_path):
    async with Cluster(Writer("a"), local=str(tmp_path)) as cluster:
        await cluster.send("writer/a", Note(""))
        await until(lambda: cluster.statistics()["turns"] > 5)
        assert await cluster.cancel("writer/a")
        await cluster.idle()
        lines = list(cluster["writer/a"].lines)
        await cluster.restore()
        await cluster.idle()
        assert cluster["writer/a"].lines == lines


async def test_a_caller_whose_request_somebody_cancels_gets_call_cancelled():
    class Asker(Agent, kind="asker"):
        @handler
        async def on_note(self, ctx: Context, note: Note) -> str:
            try:
                return await ctx.call("chat/ann", Work("a", "question"))
            except CallCancelled as error:
                return f"{error}, {ctx.cancelled}"

    async with Cluster(Asker("a"), Chat("ann")) as cluster:
        call = asyncio.create_task(cluster.call("asker/a", Note("")))
        await until(cluster.questions)
        await cluster.cancel("chat/ann")
        assert await call == "the call of chat/ann was cancelled, False"


async def test_a_blocking_handler_is_cancelled_in_its_step_or_at_its_end(cluster, world):
    world.slow = {"model"}
    await start(cluster, Block(steps=False))
    await start(cluster, Block(steps=True), "n")
    await until(lambda: world.begun["thread"])
    await cluster.cancel("chat/ann")
    await until(lambda: world.begun["model"])
    await cluster.cancel("chat/ann")
    await is_cancelled(cluster, Block(steps=False))
    assert await cluster.call("chat/ann", Block(steps=True), token="n") == "refund"
    assert cluster["chat/ann"].lines == ["block"]
    assert world.stopped == {"model": 1}
    await until(lambda: not any(thread.name.startswith("turn of") for thread in threading.enumerate()))


async def test_when_busy_is_evaluated_once_and_skipped_for_a_repeated_token(cluster, world):
    await cluster.send("chat/ann", Note("a"), when_busy="refuse")
    await cluster.idle()
    await cluster.send("chat/ann", Work("b", "question"), token="b", when_busy="cancel")
    await until(cluster.questions)
    await cluster.send("chat/ann", Work("b", "question"), token="b", when_busy="refuse")
    await cluster.send("chat/ann", Note("c"))
    with pytest.raises(Refused, match="chat/ann is busy") as refusal:
        await cluster.send("chat/ann", Note("d"), when_busy="refuse")
    assert refusal.value.code == "agent-busy"
    await cluster.send("chat/ann", Work("e", "question"), token="e", when_busy="cancel")
    await cluster.send("chat/ann", Work("b", "question"), token="b", when_busy="cancel")
    await cluster.idle()
    await cluster.answer(cluster.questions()[0].token, "yes")
    for _ in range(2):
        await cluster.idle()
        assert cluster["chat/ann"].lines == ["a", "e"]
        await cluster.restore()
    await cluster.idle()
    with pytest.raises(ValueError, match="wait, cancel or refuse"):
        await cluster.send("chat/ann", Note("f"), when_busy="stop")


async def test_only_one_of_concurrent_inputs_that_refuse_when_busy_is_accepted(cluster):
    sends = (cluster.send("chat/ann", Note("a"), when_busy="refuse") for _ in range(5))
    assert (await asyncio.gather(*sends, return_exceptions=True)).count(None) == 1
    await cluster.idle()


async def test_a_repeatable_step_that_loses_against_a_time_limit_is_stopped(cluster, world):
    world.slow = {"model"}
    assert await cluster.call("chat/ann", Work("a", "limit")) == "done"
    assert world.stopped == world.begun & Counter(["model"])
    await cluster.idle()
    assert not await cluster.participant_of("chat/ann").effects()
