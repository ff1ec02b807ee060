"""A cancelled handler waits for a task that it has not cancelled. The task's steps are held, but only once."""

import asyncio
import time
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler

TIMEOUT_SECONDS = 0.5
STEPS = 20


@dataclass
class Work:
    pass


async def test_held_steps_wait_for_one_timeout_and_not_one_each(tmp_path, monkeypatch):
    monkeypatch.setattr("participant.agents.replay.stuck.REPLAY_TIMEOUT_SECONDS", TIMEOUT_SECONDS)
    started, cancelled, finished = asyncio.Event(), asyncio.Event(), asyncio.Event()
    times = []

    async def act(number: int, token: str) -> None:
        times.append(time.monotonic())

    class Desk(Agent, kind="desk"):
        @handler
        async def on_work(self, ctx: Context, work: Work) -> None:
            async def remaining_steps():
                await cancelled.wait()
                for number in range(STEPS):
                    await ctx.step(act, number)

            task = asyncio.create_task(remaining_steps())
            try:
                started.set()
                await ctx.ask("Continue?", answer=bool)
            except asyncio.CancelledError:
                cancelled.set()
                # Polling hides what the handler waits for, so only the timeout releases the steps.
                while not task.done():  # noqa: ASYNC110 - polling is the case under test
                    await asyncio.sleep(0.05)
                finished.set()

    async with Participant(Desk("a"), folder=tmp_path / "data") as participant:
        await participant.ingest("desk/a", Work(), token="work")
        await started.wait()
        await participant.cancel("desk/a", "work")
        await asyncio.wait_for(finished.wait(), 30)

    assert len(times) == STEPS
    assert times[-1] - times[0] < STEPS * TIMEOUT_SECONDS / 2
