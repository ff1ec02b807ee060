"""A program with ``folder=`` whose turns sleep at once.

Each line of its input names claims to begin; it prints its counters.
"""

import asyncio
import json
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, value


@dataclass
class Open:
    pass


def note(line: str) -> None:
    with open("done", "a") as file:
        file.write(f"{line}\n")


class Claim(Agent, kind="claim", sleeps_while_waiting=True):
    paid = value(int, default=0)

    @handler
    async def on_open(self, ctx: Context, message: Open) -> None:
        await ctx.step(note, f"check-{self.id}")
        self.paid = await ctx.ask(f"How much for {self.id}?", answer=int)
        await ctx.step(note, f"pay-{self.id}-{self.paid}")


class Changed(Claim, kind="claim"):
    @handler
    async def on_open(self, ctx: Context, message: Open) -> None:
        await ctx.step(note, "something else")


async def main(durability, folder="shop"):
    async with Participant(hosts=[Claim], folder=folder, durability=durability, idle_after=0.05) as shop:
        while line := await asyncio.to_thread(sys.stdin.readline):
            await asyncio.gather(*(shop.ingest(f"claim/{name}", Open(), token=f"t{name}") for name in line.split()[1:]))
            print(json.dumps(shop.statistics()), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
