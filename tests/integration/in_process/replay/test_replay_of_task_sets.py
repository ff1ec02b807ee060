"""P11 where asyncio or a thread would choose the order: sets of tasks and coroutines, and equal calls of
several lanes.
"""

import asyncio
from asyncio import as_completed
from dataclasses import dataclass

import pytest

from cleancut import Agent, DeadLetter, handler, value
from cleancut.testing import Cluster
from tests.support.waiting import until


@dataclass
class Go:
    pass


class Tickets(Agent, kind="tickets"):
    given = value(int, default=0)

    @handler
    def on_go(self, ctx, go: Go) -> int:
        self.given += 1
        return self.given


async def draft(token: str) -> str:
    return token


async def done_of_wait(ctx, _run):
    tasks = {asyncio.create_task(ctx.step(draft)) for _ in range(20)}
    done, _ = await asyncio.wait(tasks)
    return [done.pop().result(), *(future.result() for future in done)]


async def coroutines_as_completed(ctx, _run):
    few = asyncio.Semaphore(2)

    async def one(number):
        async with few:
            return number, await ctx.step(draft), ctx.uuid()

    return [await future for future in as_completed(map(one, range(20)))]


async def equal_calls_in_another_order(ctx, run):
    turns = [asyncio.Event() for _ in range(3)]
    order = iter(turns[::-1] if run else turns)

    async def one(number):
        await turns[number].wait()
        asked = ctx.call("tickets/main", Go())
        next(order, asyncio.Event()).set()
        return await asked

    next(order).set()
    return await asyncio.gather(*map(one, range(3)))


@pytest.mark.parametrize("body", [done_of_wait, coroutines_as_completed, equal_calls_in_another_order])
async def test_a_second_run_sees_the_same_results(body, tmp_path):
    seen = []

    class Clerk(Agent, kind="clerk"):
        @handler
        async def on_go(self, ctx, go: Go):
            seen.append(await body(ctx, len(seen)))
            await ctx.ask("Go on?")

    async with Cluster([Clerk("main"), Tickets("main")], local=str(tmp_path)) as cluster:
        await cluster.send("clerk/main", Go())
        await until(cluster.questions)
        epoch = await cluster.epoch()
        await cluster.crash("p1")
        await cluster.restore(epoch)
        await until(lambda: len(seen) == 2)
    assert seen[0] == seen[1]


async def test_wait_refuses_coroutines_and_stop_iteration_in_a_step_is_reported():
    class Clerk(Agent, kind="clerk"):
        failure = DeadLetter()

        @handler
        async def on_go(self, ctx, go: Go):
            coroutine = draft("")
            with pytest.raises(TypeError, match="Passing coroutines is forbidden"):
                await asyncio.wait([coroutine])
            coroutine.close()
            await ctx.step(lambda: next(iter(())), name="first")

    async with Cluster(Clerk("main")) as cluster:
        await cluster.send("clerk/main", Go())
        (letter,) = await until(lambda: cluster.dead_letters)
    assert "step first raised StopIteration" in letter.reason
