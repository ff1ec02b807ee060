"""What agents with models do: arrays in state, steps with large or foreign results, tools below the handler."""

import asyncio
from dataclasses import dataclass
from fractions import Fraction

import numpy as np
import pytest

from participant import (
    Agent,
    Backoff,
    BlockingContext,
    Codec,
    Context,
    DeadLetter,
    Happened,
    Participant,
    Retry,
    current,
    handler,
    keyed,
    migration,
    value,
)
from participant.runtime.execution.steps import dispatch
from participant.sinks import MemorySink
from participant.testing import Cluster
from protocol.errors import LocalProtocolError
from protocol.limits import MIB

TEXT = Codec(str, Fraction)


@dataclass
class Go:
    number: int = 0


@dataclass
class Block:
    pass


def doing(work):
    """An agent whose handlers call `work`, and the list of what that returned."""
    results = []

    class Worker(Agent, kind="worker"):
        failure = DeadLetter()
        vectors = value(np.ndarray, default=np.zeros(0))

        @handler
        async def on_go(self, ctx: Context, go: Go) -> None:
            results.append(await work(self, ctx, go.number))

        @handler(blocking=True)
        def on_block(self, ctx: BlockingContext, block: Block) -> None:
            results.append((current() is ctx, current().step(abs, -1)))

    return Worker, results


async def go(cluster, message=None):
    await cluster.send("worker/a", message or Go())
    await cluster.idle()


def stored(cluster):
    return sum(map(cluster.store.size, cluster.store.list("")))


async def refusal(work):
    async with Cluster(doing(work)[0]("a"), sinks=[MemorySink("out")]) as cluster:
        await go(cluster)
        return cluster.dead_letters[0].reason


async def test_current_is_the_context_of_the_turn_that_calls_it():
    both = asyncio.Barrier(2)

    async def tool():
        await both.wait()
        return current()

    async def work(_agent, ctx, _number):
        return await asyncio.create_task(tool()) is ctx

    worker, results = doing(work)
    async with Cluster([worker("a"), worker("b")]) as cluster:
        await cluster.send("worker/b", Go())
        await go(cluster)
        await go(cluster, Block())
        with pytest.raises(LocalProtocolError, match="outside of a turn"):
            current()
    assert results == [True, True, (True, 1)]
    assert "inside of step" in await refusal(lambda _agent, ctx, _: ctx.step(lambda: current().attempt))


@pytest.mark.parametrize("durability", ["epoch", "turn"])
async def test_large_and_foreign_results_are_made_once_through_a_crash(tmp_path, durability):
    """A waiting turn holds a 10 MB array and a result with its own codec, and crashes twice.

    Neither step may run again, and a second epoch must not store the array again.
    """
    made = []

    def embed(seed: np.ndarray) -> np.ndarray:
        made.append(np.random.default_rng().random((2_000, 640)) + seed)
        return made[-1]

    def share() -> Fraction:
        made.append(Fraction(1, 3))
        return made[-1]

    async def work(agent, ctx, _number):
        agent.vectors = await ctx.step(embed, np.ones(640))
        found = await ctx.step(share, codec=TEXT)
        await ctx.ask("Go on?")
        await ctx.ask("Sure?")
        return found

    worker, results = doing(work)
    async with Cluster(worker("a"), local=str(tmp_path), durability=durability) as cluster:
        await go(cluster)
        await cluster.epoch()
        await cluster.answer(cluster.questions()[0].token, value=True)
        await cluster.idle()
        before = stored(cluster)
        epoch = await cluster.epoch()
        assert stored(cluster) - before < 150_000
        for _ in range(2):
            await cluster.crash("p1")
            await (cluster.resume() if durability == "turn" else cluster.restore(epoch))
            await cluster.idle()
            for question in cluster.questions():
                await cluster.answer(question.token, value=True)
            await cluster.idle()
            assert np.array_equal(cluster["worker/a"].vectors, made[0])
    assert len(made) == 2
    assert set(results) == {Fraction(1, 3)}


async def test_the_results_of_one_turn_are_bounded(monkeypatch):
    async def work(_agent, ctx, _number):
        for _ in range(3):
            await ctx.step(bytes, MIB)

    monkeypatch.setattr(dispatch, "TURN_RESULTS_BYTES_MAX", 2 * MIB)
    assert "Split the work" in await refusal(work)


async def test_a_codec_that_raises_ends_its_step_and_one_that_is_missing_is_reported():
    def share() -> Fraction:
        return Fraction(1, 3)

    assert "its codec raised" in await refusal(lambda _a, ctx, _: ctx.step(share, codec=Codec(len, str)))
    assert "codec=Codec(" in await refusal(lambda _a, ctx, _: ctx.step(share))
    assert "codec=Codec(" in await refusal(lambda _a, ctx, _: ctx.step(share, codec=(str, Fraction)))


async def test_a_step_with_a_codec_is_settled_with_its_encoded_result():
    worker, results = doing(lambda _agent, ctx, _: ctx.step(Fraction, 1, 0, codec=TEXT))
    worker.failure = Retry()
    async with Cluster(worker("a")) as cluster:
        await go(cluster)
        await cluster.advance(1)
        await cluster.settle(cluster.participant_of("worker/a").parked[0].token, Happened("1/3"))
        await cluster.idle()
    assert results == [Fraction(1, 3)]


async def test_a_repeatable_step_is_repeated_and_a_function_keeps_its_own_arguments():
    divisors = [2, 0]

    async def work(_agent, ctx, _number):
        return [
            await ctx.step(lambda: 4 // divisors.pop(), repeatable=True, retry=Retry(backoff=Backoff(first=0.001))),
            await ctx.step(lambda codec, repeatable: [codec, repeatable], codec=None, repeatable=False),
            await ctx.step(lambda **more: more, codec="h264"),
            await ctx.step(lambda **more: Fraction(len(more)), codec=TEXT),
        ]

    worker, results = doing(work)
    async with Cluster(worker("a")) as cluster:
        await go(cluster)
        await cluster.advance(1)
    assert results == [[2, [None, False], {"codec": "h264"}, 0]]


async def test_an_array_is_written_once_while_unchanged_and_a_failed_turn_leaves_it():
    async def work(agent, _ctx, number):
        if not len(agent.vectors):
            agent.vectors = np.random.default_rng(1).random(100_000)
        agent.vectors[0] = number
        assert number >= 0

    async with Cluster(doing(work)[0]("a")) as cluster:
        written = []
        for number, left in [(1, 1), (1, 1), (-1, 1), (2, 2)]:
            await go(cluster, Go(number))
            before = stored(cluster)
            epoch = await cluster.epoch()
            assert epoch.state("worker/a")["vectors"][0] == left
            written.append(stored(cluster) - before > 10_000)
    assert written == [True, False, False, True]


async def test_an_array_is_no_output():
    async def work(agent, ctx, _number):
        ctx.emit("out", {"vectors": agent.vectors})

    assert ".tolist()" in await refusal(work)


async def test_a_migration_gets_and_gives_arrays(tmp_path):
    class Old(Agent, kind="index"):
        rows = keyed(str, np.ndarray)

        async def on_start(self, ctx: Context) -> None:
            self.rows["a"] = np.arange(4)

    class New(Old, kind="index", state_version=2):
        @staticmethod
        @migration(1)
        def _shorten(state):
            return {"rows": {key: row[:2] * 2 for key, row in state["rows"].items()}}

    for agent in (Old("a"), New("a")):
        async with Participant(agent, folder=tmp_path / "index") as participant:
            await participant.wait_idle()
    assert agent.rows["a"].tolist() == [0, 2]
