"""A deploy puts the side effects of an open turn into a saga, as a stop advises. Nothing is undone twice."""

import asyncio
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, Rejected, handler
from tests.support.edited_shop import DONE, edited_shop, pay, reserve
from tests.support.waiting import until

BUYER = "buyer/1"
STOCK_ANSWERS: list[asyncio.Event] = []


@dataclass
class Reserve:
    pass


@dataclass
class Release:
    pass


class Stock(Agent, kind="stock"):
    @handler
    async def on_reserve(self, ctx: Context, message: Reserve) -> None:
        await ctx.step(reserve_slowly)

    @handler
    async def on_release(self, ctx: Context, message: Release) -> None:
        await ctx.step(release, "desk")


async def reserve_slowly() -> None:
    reserve("desk")
    for answers in STOCK_ANSWERS:
        await answers.wait()


def release(what):
    DONE.append(f"release {what}")


def refund(what):
    DONE.append(f"refund {what}")


async def call_in_saga(ctx):
    async with ctx.saga() as saga:
        await saga.call("stock/it", Reserve(), compensate=Release())
        if not await ctx.ask("Pay?", answer=bool):
            raise Rejected("refused")


async def step_in_saga(ctx):
    async with ctx.saga() as saga:
        await saga.step(reserve, "desk", compensate=release)
        await ctx.ask("Pay?", answer=bool)


async def cancel_deploy_and_resume(shop, body):
    await shop.cluster.task(BUYER).cancel()
    for answers in STOCK_ANSWERS:
        answers.set()
    await shop.cluster.idle()
    assert "Use ctx.saga()" in shop.cluster.stopped[BUYER]
    await shop.deploy(body)
    await shop.cluster.resume_agent(BUYER)
    await shop.cluster.advance("1m")


async def accept_the_held_turn(shop):
    (turn,) = await shop.blocked()
    await shop.team.accept_code([turn])
    await shop.cluster.advance("1m")
    assert not await shop.blocked()


@pytest.fixture(autouse=True)
def prompt_stock():
    STOCK_ANSWERS.clear()


async def test_a_payment_that_the_cancellation_has_kept_from_starting_is_not_refunded(tmp_path):
    async def plain(ctx):
        await ctx.call("stock/it", Reserve())
        await ctx.step(pay, "desk")

    async def in_saga(ctx):
        async with ctx.saga() as saga:
            await saga.call("stock/it", Reserve(), compensate=Release())
            await saga.step(pay, "desk", compensate=refund)

    STOCK_ANSWERS.append(asyncio.Event())
    async with edited_shop(tmp_path, plain, hosts=[Stock]) as shop:
        starting = asyncio.ensure_future(shop.start(BUYER))
        await until(lambda: DONE)
        await cancel_deploy_and_resume(shop, in_saga)
        await starting
        assert not await shop.blocked()
    assert DONE == ["reserve desk", "release desk"]


async def test_a_call_that_the_cleanup_has_undone_is_not_compensated_again(tmp_path):
    async def by_hand(ctx):
        await ctx.call("stock/it", Reserve())
        try:
            await ctx.ask("Pay?", answer=bool)
        except asyncio.CancelledError:
            await ctx.call("stock/it", Release())
            raise

    async with edited_shop(tmp_path, by_hand, hosts=[Stock]) as shop:
        await shop.start(BUYER)
        await cancel_deploy_and_resume(shop, call_in_saga)
        await accept_the_held_turn(shop)
    assert DONE == ["reserve desk", "release desk"]


async def test_a_step_that_the_cleanup_has_undone_is_not_compensated_again(tmp_path):
    async def by_hand(ctx):
        await ctx.step(reserve, "desk")
        try:
            await ctx.ask("Pay?", answer=bool)
        except asyncio.CancelledError:
            await ctx.step(release, "desk")
            raise

    async with edited_shop(tmp_path, by_hand) as shop:
        await shop.start(BUYER)
        await cancel_deploy_and_resume(shop, step_in_saga)
        await accept_the_held_turn(shop)
    assert DONE == ["reserve desk", "release desk"]


async def test_a_hold_says_that_a_recorded_call_has_become_a_compensation(tmp_path):
    async def by_hand(ctx):
        await ctx.call("stock/it", Reserve())
        if not await ctx.ask("Pay?", answer=bool):
            await ctx.call("stock/it", Release())
            await ctx.sleep("1h")

    async with edited_shop(tmp_path, by_hand, hosts=[Stock]) as shop:
        await shop.start("purchase/1")
        await shop.cluster.answer(shop.cluster.questions()[0].token, False)
        await shop.cluster.idle()
        await shop.deploy(call_in_saga)
        await shop.cluster.advance("1m")
        (turn,) = await shop.blocked()
        assert "with Release, but this code has moved that to another task, or to a saga's compensation" in turn.reason
    assert DONE == ["reserve desk", "release desk"]
