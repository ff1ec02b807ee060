"""``counting_program.py FOLDER DURABILITY`` gives itself input until SIGTERM, and prints what was acknowledged."""

import asyncio
import itertools
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, value


@dataclass
class Number:
    n: int
    padding: str = "x" * 500


class Counter(Agent, kind="counter"):
    last = value(int, default=0)

    @handler
    async def on_number(self, ctx: Context, number: Number) -> None:
        assert number.n == self.last + 1
        # A full disk may take the claim and not the end. Another step would then be in doubt after the restart.
        self.last = await ctx.step(same, number.n, idempotent=True)
        ctx.send("echo/a", number)


class Echo(Agent, kind="echo"):
    count = value(int, default=0)

    @handler
    def on_number(self, ctx: Context, number: Number) -> None:
        self.count += 1


def same(n: int) -> int:
    return n


async def main() -> None:
    async def feed() -> None:
        for n in itertools.count(counter.last + 1):
            await participant.ingest(counter.id, Number(n))
            print(n, echo.count, flush=True)
            await asyncio.sleep(0.02)

    counter = Counter("a")
    echo = Echo("a")
    async with Participant(counter, echo, folder=sys.argv[1], durability=sys.argv[2]) as participant:
        await participant.wait_idle()
        print(counter.last, echo.count, flush=True)
        feeding = asyncio.create_task(feed())
        try:
            await participant.run(timeout=0.5)
        finally:
            feeding.cancel()


asyncio.run(main())
