"""A program with ``folder=`` whose agent always has a next turn. Arguments: durability, and ``awaits`` or ``plain``."""

import asyncio
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, value


@dataclass
class Next:
    pass


class Restless(Agent, kind="restless"):
    turns = value(int, default=0)

    async def on_start(self, ctx: Context) -> None:
        ctx.send(self.id, Next())

    @handler
    async def on_next(self, ctx: Context, due: Next) -> None:
        if sys.argv[2] == "awaits":
            await asyncio.sleep(0)
        self.turns += bool(sum(range(30_000)))
        if self.turns == 100:
            print("{}", flush=True)
        ctx.send(self.id, due)


asyncio.run(Participant(Restless("main"), folder="shop", durability=sys.argv[1]).run())
