"""Makes durable steps in the working directory until it is killed. Arguments: agents, and steps of one turn."""

import asyncio
import os
import struct
import sys
import time
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler


@dataclass
class Next:
    """Asks for the next turn."""

    steps: int


async def work(number: int) -> int:
    """Tell the benchmark of this step."""
    os.write(1, struct.pack("dd", time.monotonic(), time.process_time()))
    return number + 1


class Worker(Agent, kind="worker"):
    """Makes one step after the other."""

    async def on_start(self, ctx: Context) -> None:
        """Begin."""
        ctx.send(self.id, Next(int(sys.argv[2])))

    @handler
    async def on_next(self, ctx: Context, due: Next) -> None:
        """Make the steps, and ask for the next turn."""
        for number in range(due.steps):
            await ctx.step(work, number, repeatable=True)
        ctx.send(self.id, due)


if __name__ == "__main__":
    asyncio.run(Participant(*(Worker(str(n)) for n in range(int(sys.argv[1]))), folder="folder").run())
