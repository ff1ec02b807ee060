"""A replay is not held for a call that it makes only because it is faster than its first run.

The first run times out behind a rate limiter, and then pays. The replay finds the limiter free.
"""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from cleancut import Agent, Context, handler
from cleancut.testing import Cluster
from tests.support.waiting import until

LIMIT = 0.01
world = SimpleNamespace()


@dataclass
class Go:
    pass


async def bill(how: str) -> str:
    world.bills.append(how)
    return how


async def reserve(token: str) -> None:
    pass


async def limiter() -> None:
    if not world.is_restarted:
        await asyncio.Event().wait()


async def by_step(ctx: Context, how: str) -> str:
    return await ctx.step(bill, how)


async def by_call(ctx: Context, how: str) -> str:
    return await ctx.call(f"till/{how}", Go())


async def falls_back(ctx: Context) -> str:
    try:
        async with asyncio.timeout(LIMIT):
            await limiter()
            return await world.pay(ctx, "card")
    except TimeoutError:
        return await world.pay(ctx, world.fallback)


async def waits_longer(ctx: Context) -> str:
    """This timeout cancels nothing, so the early call survives it."""

    async def pay() -> str:
        if not world.is_restarted:
            await has_timed_out.wait()
        return await world.pay(ctx, world.fallback)

    has_timed_out = asyncio.Event()
    payment = asyncio.create_task(pay())
    await asyncio.wait([payment], timeout=LIMIT)
    has_timed_out.set()
    return await payment


class Shop(Agent, kind="shop"):
    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        await ctx.step(reserve, idempotent=True)
        paid = await world.checkout(ctx)
        await ctx.step(reserve, idempotent=True, name="ship")
        if not world.is_restarted:
            world.is_paused = True
            await asyncio.Event().wait()
        world.results.append(paid)


class Till(Agent, kind="till"):
    @handler
    async def on_go(self, ctx: Context, go: Go) -> str:
        return await ctx.step(bill, self.name)


@pytest.mark.parametrize("pay", [by_step, by_call])
@pytest.mark.parametrize(
    ("checkout", "fallback"), [(falls_back, "card"), (falls_back, "invoice"), (waits_longer, "card")]
)
async def test_the_replay_finishes_and_bills_once(tmp_path, pay, checkout, fallback):
    vars(world).update(bills=[], results=[], is_restarted=False, is_paused=False)
    vars(world).update(pay=pay, checkout=checkout, fallback=fallback)
    async with Cluster(hosts=[Shop, Till], local=str(tmp_path), durability="turn") as cluster:
        await cluster.send("shop/ann", Go())
        await until(lambda: world.is_paused)
        await cluster.crash("p1")
        world.is_restarted = True
        await cluster.resume()
        await until(lambda: world.results)
    assert (world.results, world.bills) == ([fallback], [fallback])
