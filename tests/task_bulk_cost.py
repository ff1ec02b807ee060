"""Measures the CPU time of cancelling tasks at once and one at a time: ``python -m tests.task_bulk_cost [COUNT]``."""

import asyncio
import sys
import tempfile
import time

from cleancut import Agent, Context, Participant, Say, handler
from tests.waiting import until

SINGLES = 20
STARTED: set[str] = set()


class Waiter(Agent, kind="waiter"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        STARTED.add(self.name)
        await ctx.sleep("1d")


async def measure(folder: str, count: int) -> None:
    async with Participant(hosts=[Waiter], folder=folder) as participant:
        team = participant.client
        names = [f"job-{number}" for number in range(count + SINGLES)]
        await asyncio.gather(
            *(team.ingest(f"waiter/{name}", Say("go"), token=name, labels={"batch": "7"}) for name in names)
        )
        await until(lambda: len(STARTED) == len(names), seconds=300)
        # Both figures include the epoch that shows the tasks to have finished.
        began = time.process_time()
        for name in names[:SINGLES]:
            await team.task(name).cancel()
        await team.task(names[SINGLES - 1]).wait()
        single = (time.process_time() - began) / SINGLES
        began = time.process_time()
        result = await team.cancel_tasks(labels={"batch": "7"})
        await team.task(names[-1]).wait()
        bulk = (time.process_time() - began) / count
        assert len(result.tasks) == count, result.unanswered
        print(f"CPU per task: {single * 1000:.1f} ms alone, {bulk * 1000:.2f} ms in bulk; ratio {bulk / single:.3f}")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        asyncio.run(measure(temporary, int(sys.argv[1]) if sys.argv[1:] else 1000))
