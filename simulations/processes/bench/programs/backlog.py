"""Queues COUNT inputs, each for its own agent, behind a service that never answers. Arguments: FOLDER COUNT.

It then takes an epoch, calls an agent of another kind, and stops as in a crash. With COUNT 0 it restarts on the backlog
of an earlier run. Prints its CPU seconds, its peak memory in bytes, and the number of open requests to the service.
"""

import asyncio
import sys
import time
from pathlib import Path

from participant import Agent, Context, Participant, handler
from participant.events import EpochCommitted

from .counter import Add
from .orders import say

BATCH = 500
REQUESTS: list[str] = []


async def convert(document: str) -> None:
    """A request that stays open."""
    REQUESTS.append(document)
    await asyncio.Event().wait()


async def look_up() -> int:
    """A request that is answered at once."""
    return len(REQUESTS)


class Document(Agent, kind="document"):
    """One item of the batch."""

    @handler
    async def on_add(self, ctx: Context, add: Add) -> None:
        """Call the slow service."""
        await ctx.step(convert, self.id, repeatable=True)


class Chat(Agent, kind="chat"):
    """Serves an interactive user."""

    @handler
    async def on_add(self, ctx: Context, add: Add) -> int:
        """Run one quick step, and ask for an epoch."""
        ctx.request_epoch("benchmark")
        return await ctx.step(look_up, repeatable=True)


async def next_commit(host: Participant) -> None:
    """Wait until an epoch is committed."""
    async for event in host.events():
        if isinstance(event, EpochCommitted):
            return


async def main(folder: str, count: int) -> None:
    """Build the backlog, and check that epochs and calls still work."""
    async with Participant(hosts=[Document, Chat], folder=folder) as host:
        for first in range(0, count, BATCH):
            numbers = range(first, min(count, first + BATCH))
            await asyncio.gather(*(host.ingest(f"document/{number}", Add(0)) for number in numbers))
        # The first epoch may have been cut before the last inputs.
        for _ in range(2):
            committed = asyncio.create_task(next_commit(host))
            await host.call("chat/ann", Add(0), timeout=600)
            await committed
        await host.abort()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
    # getrusage is unsuitable here: its peak is inherited from the parent process.
    peak_kb = Path("/proc/self/status").read_text(encoding="utf-8").partition("VmHWM:")[2].split()[0]
    say(f"{time.process_time()} {1024 * int(peak_kb)} {len(REQUESTS)}")
