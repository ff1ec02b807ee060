"""Adds COUNT workflows that wait, or COUNT idle counters, to a folder. Arguments: KIND COUNT.

When all have left memory, it prints its resident memory in MB.
"""

import asyncio
import sys

from participant import Participant, WorkflowContext, workflow

from .counter import Add, Counter
from .orders import process_figure, say

BATCH = 500


@workflow
async def waiter(ctx: WorkflowContext, _start: Add) -> None:
    """Wait for a message that does not come."""
    await ctx.receive(Add, timeout="3d")


async def main(kind: str, count: int) -> None:
    """Let each batch fall asleep before the next starts, as work does that arrives over hours."""
    async with Participant(hosts=[waiter, Counter], folder="data", idle_after=0.1) as host:
        for first in range(0, count, BATCH):
            names = [f"{kind}/{number}" for number in range(first, min(count, first + BATCH))]
            await asyncio.gather(*(host.ingest(name, Add(0), token=name) for name in names))
            await host.wait_idle()
            while host.agents:  # noqa: ASYNC110 - falling asleep has no event
                await asyncio.sleep(0.05)
        say(str(1024 * process_figure("status", "VmRSS") / 1e6))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
