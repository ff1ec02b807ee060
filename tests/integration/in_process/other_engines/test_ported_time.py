"""Timers, races, deadlines and schedules."""

import asyncio
import contextlib
from dataclasses import dataclass
from datetime import datetime, timedelta

from cleancut import (
    workflow,
)
from tests.integration.in_process.other_engines.rig import START, Finish, Item, act, effects


async def test_parallel_sleeps_end_in_the_order_of_their_deadlines(rig):
    """features: timer. Restate: manySleeps, sleepAndKillServiceEndpoint. DBOS: wait_first."""

    @workflow
    async def job(ctx):
        async def after(hours):
            await ctx.sleep(timedelta(hours=hours))
            return str(hours)

        for finished in asyncio.as_completed([after(3), after(1), after(2)]):
            await ctx.step(act, await finished)

    await rig.start(job)
    await rig.advance("50m", "50m")
    assert effects == ["1"]
    await rig.advance("50m", "50m")
    await rig.result()
    assert effects == ["1", "2", "3"]


async def test_a_monthly_mail_races_against_a_message(rig):
    """samples: sleep_for_days. Restate: awakeableOrTimeoutUsingAwaitAny."""

    @workflow
    async def job(ctx):
        finish = asyncio.create_task(ctx.receive(Finish))
        while not finish.done():
            await ctx.step(act, "mail")
            month = asyncio.create_task(ctx.sleep("30d"))
            await asyncio.wait([finish, month], return_when=asyncio.FIRST_COMPLETED)

    await rig.start(job)
    await rig.advance("31d", "31d")
    await rig.send(Finish())
    await rig.result()
    assert effects == ["mail"] * 3


@dataclass
class Move:
    to: datetime


async def test_a_deadline_can_be_moved_also_into_the_past(rig):
    """samples: updatable_timer."""

    @workflow
    async def job(ctx, deadline: datetime) -> int:
        while move := await ctx.receive(Move, timeout=deadline - ctx.now()):
            deadline = move.to
        return ctx.now().hour

    await rig.start(job, START + timedelta(hours=1))
    await rig.send(Move(START + timedelta(hours=5)))
    await rig.advance("2h")
    await rig.send(Move(START))
    assert await rig.result() == 2


async def test_polling_ends_at_an_overall_deadline(rig):
    """samples: polling/periodic_sequence. DBOS: workflow_timeout."""

    @workflow
    async def job(ctx):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2.5 * 3600):
                while True:
                    await ctx.step(act, "poll", repeatable=True)
                    await ctx.sleep("1h")
        await ctx.step(act, "give up")

    await rig.start(job)
    await rig.advance("70m", "70m", "20m")
    await rig.result()
    assert effects == ["poll", "poll", "poll", "give up"]


async def test_a_wait_that_times_out_leaves_its_tasks_running(rig):
    """DBOS: asyncio_wait_timeout."""

    @workflow
    async def job(ctx):
        item = asyncio.create_task(ctx.receive(Item))
        _, pending = await asyncio.wait([item], timeout=3600)
        await ctx.step(act, f"{len(pending)} pending")
        return (await item).text

    await rig.start(job)
    await rig.advance("40m", "40m")
    await rig.send(Item("a"))
    assert await rig.result() == "a"
    assert effects == ["1 pending"]


async def test_a_schedule_runs_once_for_each_time_and_can_be_backfilled(rig):
    """features: schedule/cron, schedule/trigger, schedule/backfill."""

    @workflow(schedule="30 * * * *")
    async def job(ctx, planned: datetime):
        await ctx.step(act, f"{planned:%H:%M}")

    await rig.host(job)
    await rig.advance("31m", "62m")  # a restart in a test cluster misses the virtual time since the last turn
    await rig.result(await rig.team.start(job, "backfill", START - timedelta(minutes=30)))
    assert effects == ["00:30", "01:30", "23:30"]


async def test_a_paused_workflow_does_nothing_until_it_is_resumed(rig):
    """DBOS: cancel_resume."""

    @workflow
    async def job(ctx):
        await ctx.sleep("1h")
        return await ctx.step(act, "a")

    await rig.start(job)
    await rig.wait()
    await rig.run.pause()
    rig.may_stay_in_memory = True
    await rig.advance("2h")
    await rig.wait()
    assert effects == []
    await rig.run.resume()
    assert await rig.result() == "A"
