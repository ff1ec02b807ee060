"""A clerk reserves seats of a hall in a step, and keeps count. The file `closed` closes the hall."""

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, Participant, Rejected, current, handler, value


@dataclass
class Reserve:
    seats: int


@dataclass
class Count:
    pass


class Counting(Agent):
    seats = value(int, default=0)

    @handler(read_only=True)
    def on_count(self, ctx: Context, query: Count) -> int:
        return self.seats


class Hall(Counting, kind="hall"):
    @handler
    def on_reserve(self, ctx: Context, request: Reserve) -> None:
        if Path("closed").exists():
            raise Rejected("the hall is closed")
        self.seats += request.seats


async def reserve(seats: int) -> None:
    await current().call("hall/main", Reserve(seats))


class Clerk(Counting, kind="clerk"):
    @handler
    async def on_reserve(self, ctx: Context, request: Reserve) -> None:
        await ctx.step(reserve, request.seats, idempotent=True)
        self.seats += request.seats


async def main():
    async with Participant(folder=sys.argv[1], hosts=[Hall, Clerk]) as team:
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            if seats := int(line):
                await team.call("clerk/main", Reserve(seats))
            print(await team.call("clerk/main", Count()), await team.call("hall/main", Count()), flush=True)


asyncio.run(main())
