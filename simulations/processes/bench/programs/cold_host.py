"""Creates COUNT counters, and then hosts them like ``counter``. Arguments: FOLDER COUNT."""

import asyncio
import sys

from participant import Agent, Context, Participant, handler, value

from .counter import Add
from .orders import serve

BURST = 2_000


class NamedCounter(Agent, kind="counter"):
    """Also keeps its id, because agents with equal states would share their chunks in the store."""

    count = value(int, default=0)
    owner = value(str, default="")

    @handler
    def on_add(self, ctx: Context, add: Add) -> int:
        """Return the incremented count."""
        self.owner = self.id
        self.count += 1
        return self.count


async def main(folder: str, count: int) -> None:
    """Run until the input ends."""
    async with Participant(hosts=[NamedCounter], id="counter", folder=folder, durability="turn") as host:
        await host.wait_member()
        for first in range(0, count, BURST):
            for number in range(first, min(count, first + BURST)):
                host.ingest_nowait(f"counter/{number}", Add(0))
            await host.wait_idle()
        await host.wait_quiet(timeout=None)
        await serve(lambda key, steps, token: host.call(f"counter/{key}", Add(steps), token=token, answer=int))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
