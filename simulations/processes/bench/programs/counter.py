"""Hosts counter agents, and makes timed calls to them as requested on standard input.

Arguments: agent kind, folder, durability, and optionally a log URL. With an empty folder, the URL is ``database=``.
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
    """Requests `steps` no-op steps, followed by an increment."""

    steps: int


async def nothing(number: int) -> int:
    """A no-op step."""
    return number


class Counter(Agent, kind="counter"):
    """Keeps one number."""

    count = value(int, default=0)

    @handler
    async def on_add(self, ctx: Context, add: Add) -> int:
        """Run the steps, and return the incremented count."""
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
    settings: dict[str, Any] = {"id": kind, "folder": folder, "log": log}
    if not folder:
        settings = {"id": f"{kind}-{os.getpid()}", "database": log}
    async with Participant(hosts=[hosted], durability="turn" if durability == "turn" else "epoch", **settings) as host:
        await host.wait_member()
        await serve(lambda key, steps, token: host.call(f"{kind}/{key}", Add(steps), token=token, answer=int))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
