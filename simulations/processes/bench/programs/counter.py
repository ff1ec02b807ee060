"""Hosts one kind of counters, and calls them as `orders` says. Arguments: the kind, the folder, the durability, and perhaps the log.

Without a folder, the log's database has everything.
"""

import asyncio
import os
import sys
from dataclasses import dataclass
from typing import Any

from participant import Agent, Context, Participant, handler, value

from .orders import serve


@dataclass
class Add:
    """Asks for so many steps, and then for the next count."""

    steps: int


async def nothing(number: int) -> int:
    """A step."""
    return number


class Counter(Agent, kind="counter"):
    """Keeps one number."""

    count = value(int, default=0)

    @handler
    async def on_add(self, ctx: Context, add: Add) -> int:
        """Make the steps, and count."""
        for number in range(add.steps):
            await ctx.step(nothing, number, repeatable=True)
        self.count += 1
        return self.count


class Middle(Agent, kind="middle"):
    """Passes each call on to a counter."""

    @handler
    async def on_add(self, ctx: Context, add: Add) -> int:
        """Return the counter's answer."""
        return await ctx.call(self.id.replace("middle", "counter"), add, answer=int)


class Front(Agent, kind="front"):
    """Passes each call on to the middle."""

    @handler
    async def on_add(self, ctx: Context, add: Add) -> int:
        """Return the middle's answer."""
        return await ctx.call(self.id.replace("front", "middle"), add, answer=int)


async def main(kind: str, folder: str, durability: str, log: str = "") -> None:
    """Run until the input ends."""
    hosted = {"counter": Counter, "middle": Middle, "front": Front}[kind]
    place: dict[str, Any] = {"id": kind, "folder": folder, "log": log}
    if not folder:
        place = {"id": f"{kind}-{os.getpid()}", "database": log}
    async with Participant(hosts=[hosted], durability="turn" if durability == "turn" else "epoch", **place) as host:
        await host.wait_member()
        await serve(lambda key, steps, token: host.call(f"{kind}/{key}", Add(steps), token=token, answer=int))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
