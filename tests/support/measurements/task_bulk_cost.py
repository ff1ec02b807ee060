"""Measures the CPU time of cancelling tasks: ``python -m tests.support.measurements.task_bulk_cost [COUNT]``.

It compares COUNT tasks at once with a tenth as many, and with one task at a time.
"""

import asyncio
import gc
import statistics
import sys
import tempfile
import time

from cleancut import Agent, Context, Participant, Say, handler
from simulations.processes.bench.supervisor import supervised
from tests.support.waiting import until

SINGLES = 20
CYCLES = 3
INPUTS_AT_ONCE = 500
STARTED: set[str] = set()


class Waiter(Agent, kind="waiter"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        STARTED.add(self.name)
        await ctx.sleep("1d")


async def cpu_seconds(count: int, *, bulk: bool = True) -> float:
    """Cancel sleeping tasks. The time includes the epoch that shows the last of them to have finished."""
    STARTED.clear()
    names = [f"job-{number}" for number in range(count)]
    with tempfile.TemporaryDirectory() as folder:
        async with Participant(hosts=[Waiter], folder=folder) as participant:
            team = participant.client
            for start in range(0, count, INPUTS_AT_ONCE):
                batch = names[start : start + INPUTS_AT_ONCE]
                await asyncio.gather(
                    *(team.ingest(f"waiter/{name}", Say("go"), token=name, labels={"batch": "7"}) for name in batch)
                )
            await until(lambda: len(STARTED) == count, seconds=300)
            gc.collect()  # the garbage of earlier runs is not this one's cost
            began = time.process_time()
            if bulk:
                result = await team.cancel_tasks(labels={"batch": "7"})
                assert len(result.tasks) == count, result.unanswered
            else:
                for name in names:
                    await team.task(name).cancel()
            await team.task(names[-1]).wait()
            return time.process_time() - began


async def measure(count: int) -> None:
    await cpu_seconds(SINGLES)  # loads the modules
    print(f"one at a time: {1000 * await cpu_seconds(SINGLES, bulk=False) / SINGLES:.1f} ms of CPU per task")
    ratios = []
    for _ in range(CYCLES):
        few = await cpu_seconds(count // 10)
        many = await cpu_seconds(count)
        ratios.append(many / few)
        print(f"{count // 10:,} at once: {few:.2f} s; {count:,} at once: {many:.2f} s; ratio {ratios[-1]:.1f}")
    print(f"median ratio: {statistics.median(ratios):.1f}")


if __name__ == "__main__":
    with supervised():
        asyncio.run(measure(int(sys.argv[1]) if sys.argv[1:] else 5000))
