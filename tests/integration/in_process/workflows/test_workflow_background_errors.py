"""A step that fails beside other work is retried, unless some of that work was a reaction to its error."""

import asyncio

import pytest

from cleancut import Backoff, Refused, Retry, current
from tests.integration.in_process.workflows.workflow_shop import (
    Note,
    World,
    act,
    attempt,
    both_modes,
    shipment,
    shop,
    shop_order,
)


@pytest.fixture(autouse=True)
def _retry_after_a_minute(monkeypatch):
    monkeypatch.setattr(shop_order, "failure", Retry(attempts=8, backoff=Backoff(first=60, maximum=60)))


def in_background(fly, other_work):
    async def body(ctx):
        flying = asyncio.ensure_future(fly(ctx))
        await ctx.sleep(1)
        await other_work(ctx)
        return await flying

    return body


def collected(fly, other_work):
    async def body(ctx):
        async def later():
            await ctx.sleep(1)
            await other_work(ctx)

        flight, _ = await asyncio.gather(fly(ctx), later(), return_exceptions=True)
        if isinstance(flight, Exception):
            raise flight
        return flight

    return body


async def fly_with_a_timeout(ctx):
    return await asyncio.wait_for(attempt(ctx, "fly"), 3600)


async def nested(what):
    await current().step(act, what)


async def every_kind_of_action(ctx):
    await ctx.step(act, "car")
    await ctx.step(nested, "hotel", idempotent=True)
    await ctx.call("desk/1", Note("visa"))
    await ctx.start(shipment, "1", "bags")
    ctx.send("desk/1", Note("mail"))


@both_modes
@pytest.mark.parametrize("spelling", [in_background, collected])
@pytest.mark.parametrize("fly", [lambda ctx: attempt(ctx, "fly"), fly_with_a_timeout], ids=["step", "function"])
async def test_an_error_that_has_only_waited_in_a_task_is_retried(fly, spelling, durability):
    async with shop(spelling(fly, every_kind_of_action), durability, child=attempt, outages={"fly": 3}) as it:
        await it.advance(5)
        await it.restart()
        await it.advance("10m")
        assert it.reasons == []
        assert await it.result() == "fly"
        assert sorted(World.done) == ["bags", "car", "fly", "hotel", "mail", "visa"]


async def test_several_failed_branches_are_retried_behind_a_semaphore():
    async def body(ctx):
        window = asyncio.Semaphore(2)

        async def book(what):
            async with window:
                await attempt(ctx, what)
                await ctx.step(act, what.upper())

        for outcome in await asyncio.gather(*map(book, "abcde"), return_exceptions=True):
            if outcome is not None:
                raise outcome

    async with shop(body, outages={"a": 1, "c": 2}) as it:
        await it.advance("10m")
        assert it.reasons == []
        assert "".join(sorted(World.done)) == "ABCDEabcde"


async def test_a_branch_between_two_steps_is_not_taken_for_a_stuck_handler(monkeypatch, caplog):
    monkeypatch.setattr("participant.runtime.execution.replay.supervision.CHILD_ERROR_TIMEOUT_SECONDS", 0)

    async def body(ctx):
        flying = asyncio.ensure_future(attempt(ctx, "fly"))
        for what in "abc":
            await asyncio.create_task(attempt(ctx, what))
        return await flying

    async with shop(body, outages={"fly": 1}) as it:
        await it.advance("2m")
        assert "has died" not in caplog.text
        assert await it.result() == "fly"


async def on_a_flag(ctx, flying, failed):
    if failed.is_set():
        await attempt(ctx, "undo")


async def with_an_alternative(ctx, flying, failed):
    await attempt(ctx, "undo" if failed.is_set() else "confirm")


async def by_message(ctx, flying, failed):
    ctx.send("desk/1", Note("undo" if failed.is_set() else "confirm"))


async def by_call(ctx, flying, failed):
    await ctx.call("desk/1", Note("undo" if failed.is_set() else "confirm"), diverged="anew")


async def act_on_last_word(text):
    await act(text.split()[-1])


async def at_the_end_of_a_long_text(ctx, flying, failed):
    await ctx.step(act_on_last_word, "word " * 500 + ("undo" if failed.is_set() else "confirm"), idempotent=True)


async def once_it_has_ended(ctx, flying, failed):
    await asyncio.wait([flying])
    await attempt(ctx, "undo")


def reacting(react):
    async def body(ctx):
        failed = asyncio.Event()

        async def fly():
            try:
                return await attempt(ctx, "fly")
            except ConnectionError:
                failed.set()
                raise

        flying = asyncio.create_task(fly())
        try:
            await ctx.sleep(1)
            await react(ctx, flying, failed)
            return await flying
        except asyncio.CancelledError:
            await attempt(ctx, "clean up")
            raise

    return body


@both_modes
@pytest.mark.parametrize(
    "react", [on_a_flag, with_an_alternative, by_message, by_call, at_the_end_of_a_long_text, once_it_has_ended]
)
async def test_an_error_for_which_another_task_has_compensated_is_not_retried(react, durability):
    async with shop(reacting(react), durability, outages={"fly": 1}) as it:
        await it.advance(5)
        await it.restart()
        await it.advance("10m")
        await it.cluster.retry_dead_letters()
        await it.advance("10m")
        assert "fly is unreachable" in it.reasons[0]
        with pytest.raises(Refused, match="--confirm"):
            await it.order.retry_failed()
        assert World.done == ["undo"]
        assert World.calls["fly"] == 1


@pytest.mark.parametrize("react", [on_a_flag, once_it_has_ended])
async def test_a_confirmation_retries_the_compensated_step(react):
    async with shop(reacting(react), outages={"fly": 1}) as it:
        await it.advance("10m")
        await it.order.retry_failed(confirm=True)
        await it.advance("1m")
        assert await it.result() == "fly"
        assert World.done == ["undo", "fly"]


@pytest.mark.parametrize("react", [on_a_flag, lambda ctx, *_: attempt(ctx, "undo")], ids=["reaction", "unrelated"])
async def test_a_cancellation_before_the_retry_cleans_up(react):
    async with shop(reacting(react), outages={"fly": 1}) as it:
        await it.advance(5)
        await it.order.cancel()
        await it.advance("10m")
        assert (await it.order.status()).state == "cancelled"
        assert World.done == ["undo", "clean up"]
