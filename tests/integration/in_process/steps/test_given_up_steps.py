"""A step that nobody awaits is not tried again, and nothing overtakes its running attempt."""

import asyncio
import contextlib

import pytest

from cleancut import Backoff, DidNotHappen, Rejected, Retry, StepFailed, current, workflow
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

HOURLY = Retry(attempts=9, backoff=Backoff(first=3600, maximum=3600))
OUTAGES = {"fly": 1, "declined": 1}


def idempotent(ctx):
    return attempt(ctx, "fly", retry=HOURLY)


def with_resolver(ctx):
    return ctx.step(act, "fly", resolve=lambda token: DidNotHappen(), retry=HOURLY)


async def travel():
    return await idempotent(current())


def nested(ctx):
    return ctx.step(travel, idempotent=True, timeout=None)


async def decline(ctx):
    await ctx.sleep(60)
    await attempt(ctx, "declined")


async def by_timeout(ctx, step):
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(step, 60)


async def by_task_group(ctx, step):
    with contextlib.suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(step)
            group.create_task(decline(ctx))


async def by_cancel(ctx, step):
    task = asyncio.ensure_future(step)
    await ctx.sleep(60)
    task.cancel()


@pytest.mark.parametrize("fly", [idempotent, with_resolver, nested])
@pytest.mark.parametrize("give_up", [by_timeout, by_task_group, by_cancel])
async def test_a_step_that_was_given_up_is_not_tried_again(give_up, fly):
    async def body(ctx):
        await give_up(ctx, fly(ctx))
        await attempt(ctx, "refund")
        await ctx.sleep("3h")

    async with shop(body, outages=OUTAGES) as it:
        await it.advance("4h")
        await it.result()
        assert World.done == ["refund"]


@pytest.mark.parametrize("fly", [idempotent, with_resolver, nested])
async def test_a_shielded_step_is_still_tried_again(fly):
    async def body(ctx):
        flying = asyncio.ensure_future(fly(ctx))
        await by_timeout(ctx, asyncio.shield(flying))
        return await flying

    async with shop(body, outages=OUTAGES) as it:
        await it.advance("2h")
        assert await it.result() == "fly"


@both_modes
@pytest.mark.parametrize("crash_after", ["10s", "2m"])
async def test_a_replay_does_not_revive_the_step(crash_after, durability):
    async def body(ctx):
        await by_task_group(ctx, idempotent(ctx))
        await attempt(ctx, "refund")
        await ctx.sleep("3h")

    async with shop(body, durability, outages=OUTAGES) as it:
        await it.advance(crash_after)
        await it.restart()
        await it.advance("4h")
        await it.result()
        assert World.done == ["refund"]


@pytest.mark.parametrize("error", [Rejected("no trip"), ValueError("no trip"), None], ids=repr)
async def test_the_end_of_a_workflow_ends_the_retries_that_a_gather_has_left_behind(error):
    async def body(ctx):
        with contextlib.suppress(StepFailed):
            await asyncio.gather(idempotent(ctx), decline(ctx))
        await attempt(ctx, "refund")
        if error is not None:
            raise error

    async with shop(body, outages=OUTAGES) as it:
        await it.advance("4h")
        assert World.done == ["refund"]


async def test_a_cancelled_workflow_ends_the_retries_of_its_background_step():
    async def body(ctx):
        flying = asyncio.ensure_future(idempotent(ctx))
        await ctx.sleep("1d")
        await flying

    async with shop(body, outages=OUTAGES) as it:
        await it.order.cancel()
        await it.advance("4h")
        assert World.done == []


async def send(ctx):
    ctx.send("desk/1", Note("release"))


COMPENSATIONS = {
    "step": lambda ctx: attempt(ctx, "release"),
    "read": lambda ctx: ctx.step(act, "release", repeatable=True),
    "call": lambda ctx: ctx.call("desk/1", Note("release")),
    "child": lambda ctx: ctx.start(shipment, "1", "release"),
    "send": send,
}


async def cancel_during_attempt(ctx):
    has_begun = asyncio.Event()

    async def book_slowly():
        has_begun.set()
        await asyncio.sleep(0.3)  # a compensation that does not wait is done first
        World.done.append("room")

    booking = asyncio.ensure_future(ctx.step(book_slowly))
    await has_begun.wait()
    booking.cancel()


@pytest.mark.parametrize("compensation", COMPENSATIONS)
async def test_a_compensation_waits_for_the_running_attempt(compensation):
    async def body(ctx):
        await cancel_during_attempt(ctx)
        await COMPENSATIONS[compensation](ctx)

    async with shop(body, child=attempt) as it:
        await it.result()
        assert World.done == ["room", "release"]


async def test_the_result_waits_for_the_running_attempt():
    async with shop(cancel_during_attempt) as it:
        await it.result()
        assert World.done == ["room"]


async def test_a_compensation_does_not_wait_for_a_backoff():
    async def body(ctx):
        await by_timeout(ctx, idempotent(ctx))
        return await attempt(ctx, "refund")

    async with shop(body, outages=OUTAGES) as it:
        await it.advance("2m")
        assert await it.result() == "refund"


async def test_a_workflow_can_declare_that_a_fallback_need_not_wait(monkeypatch):
    monkeypatch.setattr(shop_order.definition, "waits_on_cancel", False)

    async def hang():
        await asyncio.Event().wait()

    async def body(ctx):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ctx.step(hang, idempotent=True), 0.05)
        return await attempt(ctx, "fallback")

    async with shop(body) as it:
        assert await it.result() == "fallback"


def test_an_unknown_on_cancel_is_refused():
    with pytest.raises(ValueError, match="on_cancel= must be 'abandon' or 'wait'"):
        workflow(on_cancel="later")
