"""Child workflows and cancellation."""

import asyncio

import pytest

from cleancut import (
    CallCancelled,
    CallFailed,
    CallTimeout,
    Rejected,
    Retry,
    workflow,
)
from tests.integration.in_process.other_engines.rig import Finish, Item, act, effects


@workflow
async def child(ctx) -> str:
    try:
        item = await ctx.receive(Item)
        if not item.text:
            raise Rejected("an item needs a text")
        return await ctx.step(act, item.text)
    finally:
        await ctx.step(act, f"clean up {ctx.name}")


async def test_a_parent_signals_its_child_and_gets_the_result_later(rig):
    """features: child_workflow/result, child_workflow/signal. samples: context_propagation."""

    @workflow
    async def job(ctx):
        started = await ctx.start(child, "x")
        ctx.send(started.id, Item("a"))
        await ctx.sleep("1h")
        return await started.result()

    await rig.start(job, others=[child], labels={"tenant": "north"})
    await rig.advance("2h")
    assert await rig.result() == "A"
    assert effects == ["a", "clean up x"]
    assert (await rig.team.workflow(child, "x").status()).labels == {"tenant": "north"}


async def test_a_parent_catches_a_childs_rejection_and_its_cancellation_from_outside(rig):
    """features: child_workflow/throws_on_execute, child_workflow/throws_on_termination."""

    @workflow
    async def job(ctx):
        with pytest.raises(Rejected, match="needs a text"):
            await ctx.call_workflow(child, "x")
        with pytest.raises(CallCancelled):
            await (await ctx.start(child, "y")).result()

    await rig.start(job, others=[child])
    await rig.send(Item(), to="child/x")
    await rig.cancel(rig.team.workflow(child, "y"))
    await rig.result()
    assert effects == ["clean up x", "clean up y"]


async def test_a_parent_falls_back_when_its_child_keeps_failing(rig):
    """features: child_workflow/retry."""

    @workflow(failure=Retry(attempts=3))
    async def broken(ctx):
        raise ConnectionError("no carrier")

    @workflow
    async def job(ctx):
        with pytest.raises(CallFailed, match="no carrier"):
            await ctx.call_workflow(broken, "x")
        await ctx.step(act, "fallback")

    rig.may_stay_in_memory = True
    await rig.start(job, others=[broken])
    await rig.advance("1m")
    await rig.result()
    assert effects == ["fallback"]


async def test_a_used_name_does_not_give_the_result_for_other_arguments(rig):
    """features: child_workflow/throws_on_start."""

    @workflow
    async def pay(ctx, payee: str) -> str:
        return await ctx.step(act, payee)

    @workflow
    async def job(ctx):
        await (await ctx.start(pay, "x", "ann")).result()
        await ctx.sleep("1h")
        with pytest.raises((CallFailed, Rejected), match="other arguments"):
            await (await ctx.start(pay, "x", "bob")).result()

    await rig.start(job, others=[pay])
    await rig.advance("2h")
    await rig.result()
    assert effects == ["ann"]


async def test_a_child_outlives_a_parent_that_stops_waiting(rig):
    """features: child_workflow/cancel_abandon. DBOS: unawaited_workflow."""

    @workflow
    async def job(ctx):
        with pytest.raises(CallTimeout):
            await (await ctx.start(child, "x")).result(timeout="1h")

    await rig.start(job, others=[child])
    await rig.advance("40m", "40m")
    await rig.result()
    await rig.send(Item("a"), to="child/x")
    assert await rig.result(rig.team.workflow(child, "x")) == "A"


async def test_a_parent_cancels_its_child_and_waits_for_the_cleanup(rig):
    """features: child_workflow/cancel_wait_completed. Restate: cancelFromContext."""

    @workflow
    async def job(ctx):
        started = await ctx.start(child, "x")
        await ctx.receive(Finish)
        await started.cancel()
        await ctx.step(act, "refund")

    await rig.start(job, others=[child])
    await rig.send(Finish())
    await rig.send(Item("ship"), to="child/x")
    await rig.result()
    assert effects == ["clean up x", "refund"]


async def test_a_child_is_cancelled_at_its_timeout(rig):
    """features: child_workflow/throws_on_timeout, child_workflow/cancel_try_cancel."""

    @workflow
    async def job(ctx):
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(ctx.call_workflow(child, "x"), 3600)

    await rig.start(job, others=[child])
    await rig.advance("40m", "40m")
    await rig.send(Item("ship"), to="child/x")
    await rig.result()
    assert effects == ["clean up x"]


async def test_a_cancellation_reaches_the_child_and_both_clean_up_once(rig):
    """samples: hello_cancellation. Restate: cancelFromAdminAPI. DBOS: cancel_workflow_children."""

    @workflow
    async def job(ctx):
        try:
            await ctx.call_workflow(child, "x")
        except asyncio.CancelledError:
            await ctx.step(act, "refund")
            raise

    await rig.start(job, others=[child])
    await rig.wait()
    assert effects == []
    await rig.cancel()
    with pytest.raises(CallCancelled):
        await rig.result()
    assert sorted(effects) == ["clean up x", "refund"]


async def test_a_semaphore_limits_how_many_children_run(rig):
    """samples: batch_sliding_window."""

    @workflow
    async def job(ctx):
        window = asyncio.Semaphore(2)

        async def process(name):
            async with window:
                return await ctx.call_workflow(child, name)

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(process(name)) for name in "xyz"]
        return [task.result() for task in tasks]

    await rig.start(job, others=[child])
    for name in "zyx":
        await rig.send(Item(name), to=f"child/{name}")
    assert await rig.result() == ["X", "Y", "Z"]
    assert effects[::2] == ["y", "z", "x"]


async def test_a_workflow_continues_in_a_successor(rig):
    """features: continue_as_new/continue_as_same."""

    @workflow
    async def job(ctx, number: int):
        await ctx.step(act, str(number))
        await ctx.sleep("1h")
        if number < 3:
            await ctx.start(job, str(number + 1), number + 1)

    await rig.start(job, 1)
    await rig.advance(*["61m"] * 3)
    await rig.result(rig.team.workflow(job, "3"))
    assert effects == ["1", "2", "3"]
