"""A turn that runs again does not wait for tasks that can bring it no recorded step, such as those of a framework."""

import asyncio
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, handler
from cleancut.testing import Cluster
from participant.agents.replay import stuck
from tests.support.waiting import until


@dataclass
class Go:
    pass


done = []
runs = []


async def work(what):
    done.append(what)
    if what == "second" and len(runs) == 1:
        await asyncio.Event().wait()


async def events_of(task):
    """As a framework streams what its task does."""
    await asyncio.wait([task])
    yield task.result()


@pytest.mark.parametrize("beside", ["generator", "socket"])
async def test_a_new_step_begins_at_once(tmp_path, monkeypatch, beside):
    monkeypatch.setattr(stuck, "REPLAY_TIMEOUT_SECONDS", 10_000)
    done.clear()
    runs.clear()

    class Worker(Agent, kind="worker"):
        async def steps(self, ctx):
            await ctx.step(work, "first", repeatable=True)
            if len(runs) == 1 and beside == "generator":  # New code leaves it out, so other lanes might yet come to it.
                await ctx.step(work, "dropped", name="old", repeatable=True)
            await ctx.step(work, "second", repeatable=True)
            await ctx.step(work, "third", name="new", repeatable=True)

        @handler
        async def on_go(self, ctx: Context, go: Go) -> None:
            runs.append(1)
            task = asyncio.create_task(self.steps(ctx))
            if beside == "generator":
                async for _ in events_of(task):
                    pass
            else:
                ended = asyncio.get_running_loop().create_future()
                task.add_done_callback(lambda _: ended.done() or ended.set_result(None))
                await ended

    async with Cluster(Worker("main"), local=str(tmp_path)) as cluster:
        before = await cluster.epoch()
        await cluster.send("worker/main", Go())
        await until(lambda: "second" in done)
        await cluster.crash("p1")
        await cluster.restore(before)
        await until(lambda: "third" in done)
    assert done.count("first") == 1
