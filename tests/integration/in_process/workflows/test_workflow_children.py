"""The outcomes and the cancellation of child workflows."""

import asyncio
import contextlib

import pytest

from cleancut import Backoff, CallFailed, CallTimeout, Retry
from tests.integration.in_process.workflows.workflow_shop import Note, World, act, attempt, both_modes, shipment, shop


async def reserve_and_ship(ctx, what):
    await ctx.step(act, "reserve")
    try:
        await ctx.sleep("1h")
    except asyncio.CancelledError:
        if ctx.cancelled:
            await ctx.step(act, "release")
        raise
    return await ctx.step(act, what)


async def by_handle(ctx):
    child = await ctx.start(shipment, "1")
    await ctx.sleep("10m")
    child.cancel()


async def by_awaited_handle(ctx):
    child = await ctx.start(shipment, "1")
    await ctx.sleep("10m")
    assert await child.cancel()
    assert "release" in World.done


async def by_task(ctx):
    task = asyncio.create_task(ctx.call_workflow(shipment, "1"))
    await ctx.sleep("10m")
    task.cancel()


async def by_ending_a_poll(ctx):
    for _ in range(3):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(ctx.call_workflow(shipment, "1"), 200)


async def by_timeout(ctx):
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(ctx.call_workflow(shipment, "1"), 600)


@both_modes
@pytest.mark.parametrize("body", [by_handle, by_awaited_handle, by_task, by_timeout, by_ending_a_poll])
async def test_a_cancelled_child_cleans_up_and_does_not_ship(body, durability):
    async with shop(body, durability, child=reserve_and_ship, idle_after=60) as it:
        await it.advance("5m")
        await it.restart()
        assert World.done == ["reserve"]
        await it.advance("6m")
        assert World.done == ["reserve", "release"]
        await it.restart()
        await it.advance("2h")
        await it.result()
        assert World.done == ["reserve", "release"]
        assert it.cluster.dead_letters == ()


@pytest.mark.parametrize("is_started", [True, False])
async def test_a_child_that_was_cancelled_before_it_ran_does_not_run_after_a_rollback(monkeypatch, is_started):
    async def body(ctx):
        child = await ctx.start(shipment, "1") if is_started else asyncio.create_task(ctx.call_workflow(shipment, "1"))
        await ctx.sleep(1)
        await ctx.call("desk/1", Note("ask"))
        child.cancel()
        await ctx.step(act, "refund")

    async def is_slow_once(self, ctx):
        if not World.done:
            raise ConnectionError("its worker is not ready")

    monkeypatch.setattr(shipment, "on_start", is_slow_once)
    monkeypatch.setattr(shipment, "failure", Retry(backoff=Backoff(first=60, maximum=60)))
    async with shop(body, "epoch", child=attempt) as it:
        await it.advance("5m")
        assert World.done == ["ask", "refund"]
        await it.restart()
        await it.advance("5m")
        await it.result()
        assert World.done == ["ask", "refund"]


@both_modes
async def test_a_child_that_is_cancelled_at_once_does_nothing(durability):
    async def body(ctx):
        return await (await ctx.start(shipment, "1")).cancel()

    async with shop(body, durability, child=attempt) as it:
        await it.restart()
        assert await it.result() is True
        assert World.done == []


async def test_a_failed_attempt_does_not_cancel_a_child():
    async def body(ctx):
        return await asyncio.gather(ctx.call_workflow(shipment, "1"), attempt(ctx, "bill"))

    async with shop(body, outages={"bill": 2}) as it:
        await it.advance("2h")
        assert await it.result() == ["ship", "bill"]


async def poll(ctx, wait=lambda ctx: ctx.call_workflow(shipment, "1")):
    while True:
        try:
            return await asyncio.wait_for(wait(ctx), 1000)
        except TimeoutError:
            ctx.set_status("still shipping")


async def poll_two(ctx):
    return (await poll(ctx, lambda ctx: asyncio.gather(*(ctx.call_workflow(shipment, name) for name in "12"))))[0]


async def fail_at_each_timeout(ctx):
    async with asyncio.timeout(1000):
        return await ctx.call_workflow(shipment, "1")


@both_modes
@pytest.mark.parametrize(("body", "children"), [(poll, 1), (poll_two, 2), (fail_at_each_timeout, 1)])
async def test_a_child_continues_if_its_parent_waits_again_after_a_timeout(body, children, durability):
    async with shop(body, durability, child=reserve_and_ship, idle_after=60) as it:
        await it.advance("40m")
        await it.restart()
        await it.advance("2h")
        assert World.done == ["reserve"] * children + ["ship"] * children
        assert it.cluster.dead_letters == ()
        assert await it.result() == "ship"


async def start_and_wait(ctx):
    return await (await ctx.start(shipment, "1")).result()


async def test_a_started_child_is_a_task_that_outlives_its_cancelled_parent():
    async with shop(start_and_wait) as it:
        await it.order.cancel()
        assert (await it.order.wait()).state == "cancelled"
        await it.advance("2h")
        assert [run.name async for run in it.team.workflows(shipment, state="done")] == ["1"]
        assert World.done == ["ship"]


@both_modes
async def test_an_outcome_outlasts_the_name_of_its_child(monkeypatch, durability):
    monkeypatch.setattr(shipment.definition, "keep_seconds", 7 * 86_400)

    async def body(ctx):
        child = await ctx.start(shipment, "1")
        await ctx.sleep("20d")
        return [await child.cancel(), await child.result()]

    async with shop(body, durability) as it:
        await it.advance("19d")
        with pytest.raises(CallFailed, match="forgotten"):
            await it.team.workflow(shipment, "1").result()
        await it.cluster.epoch()
        await it.restart()
        await it.advance("2d")
        assert await it.result() == [False, "ship"]


@both_modes
async def test_each_wait_for_a_result_has_its_own_outcome(durability):
    async def body(ctx):
        child = await ctx.start(shipment, "1")
        waits = [child.result(timeout) for timeout in ("20m", "10m", None, "2h")]
        outcomes = await asyncio.gather(*waits, return_exceptions=True)
        await ctx.receive(Note)
        return [isinstance(outcome, CallTimeout) or outcome for outcome in outcomes]

    async with shop(body, durability) as it:
        await it.advance("3h")
        await it.restart()
        await it.send("end")
        assert await it.result() == [True, True, "ship", "ship"]


async def test_a_used_name_gives_its_result_only_for_the_same_arguments():
    async def body(ctx):
        first, same, other = [await ctx.start(shipment, "1", what) for what in ("ann", "ann", "bob")]
        with pytest.raises(CallFailed, match="other arguments"):
            await other.result()
        return [await first.result(), await same.result()]

    async with shop(body) as it:
        await it.advance("2h")
        assert await it.result() == ["ann", "ann"]
        assert World.done == ["ann"]
        child = it.team.workflow(shipment, "1")
        assert (await child.status()).state == "done"
        assert [late.body["what"] for late in await child.late_messages()] == ["ann", "bob"]


async def pack_and_ship(ctx, what):
    await attempt(ctx, "pack")
    await ctx.sleep("1h")
    return await ctx.step(act, what)


async def test_a_retried_parent_waits_for_its_retried_child():
    async with shop(start_and_wait, child=pack_and_ship, outages={"pack": 1}) as it:
        await it.advance("20m")
        assert "pack is unreachable" in it.reasons[0]
        await it.team.workflow(shipment, "1").retry_failed()
        await it.order.retry_failed()
        await it.advance("2h")
        assert await it.result() == "ship"


async def test_a_child_that_is_cancelled_as_a_dead_letter_does_not_ship_on_a_retry():
    async with shop(by_handle, child=pack_and_ship, outages={"pack": 1}) as it:
        await it.advance("20m")
        await it.restart()
        await it.cluster.retry_dead_letters()
        await it.advance("2h")
        assert World.done == []
        assert it.cluster.dead_letters == ()


async def test_a_cycle_through_a_result_is_detected():
    async def body(ctx):
        child = await ctx.start(shipment, "1")
        await ctx.sleep(5)
        return await child.result()

    async with shop(body, child=lambda ctx, _: ctx.call("purchase/7", Note())) as it:
        await it.advance("1m")
        blocked = await it.team.blocked_turns(cause="deadlocked")
        assert "purchase/7 waits for shipment/1" in blocked[0].reason


async def bill_later(ctx):
    await ctx.sleep("1m")
    await attempt(ctx, "bill")


async def in_a_group(ctx, bill=bill_later):
    async with asyncio.TaskGroup() as group:
        child = group.create_task(ctx.call_workflow(shipment, "1"))
        group.create_task(bill(ctx))
    return child.result()


async def in_a_group_at_once(ctx):
    return await in_a_group(ctx, lambda ctx: attempt(ctx, "bill"))


async def in_a_gather(ctx):
    child = asyncio.ensure_future(ctx.call_workflow(shipment, "1"))
    try:
        return (await asyncio.gather(child, bill_later(ctx)))[0]
    finally:
        child.cancel()


@pytest.mark.parametrize("body", [in_a_group, in_a_group_at_once, in_a_gather])
async def test_a_child_outlasts_a_brief_failure_beside_it(body):
    async with shop(body, outages={"bill": 2}) as it:
        await it.advance("2h")
        assert it.reasons == []
        assert World.done == ["bill", "ship"]
        assert await it.result() == "ship"


async def refund_after_a_group(ctx):
    try:
        await in_a_group(ctx)
    finally:
        await ctx.step(act, "refund")


async def time_out_a_group(ctx):
    async with asyncio.timeout(30):
        await in_a_group(ctx)


@pytest.mark.parametrize(("body", "failures"), [(in_a_group, 99), (refund_after_a_group, 1), (time_out_a_group, 0)])
async def test_a_group_that_is_not_retried_cancels_its_child(body, failures):
    async with shop(body, outages={"bill": failures}) as it:
        await it.advance("2h")
        assert it.reasons
        assert "ship" not in World.done


@pytest.mark.parametrize(
    ("text", "label"), [("a\r\n\0b\ud800", "a b"), ("é" * 200, "é" * 125 + "...")], ids=["control", "long"]
)
async def test_any_text_can_be_passed_on_as_a_label(text, label):
    async def body(ctx):
        ctx.send("desk/main", Note("filed"), labels={"subject": text}, headers={"subject": text})
        return await (await ctx.start(shipment, "1", labels={"subject": text})).result()

    async with shop(body, child=lambda ctx, _: asyncio.sleep(0, ctx.labels["subject"])) as it:
        assert await it.result() == label
        assert World.done == ["filed"]
