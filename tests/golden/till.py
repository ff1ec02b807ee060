"""The program whose folder is ``three-logs``.

``python till.py FOLDER``, with a version that had three logs, wrote it.
"""

import asyncio
import os
import sys

import msgspec

from cleancut import Agent, Context, Participant, handler, value

CHARGED: list[int] = []


class Sale(msgspec.Struct):
    number: int


async def charge(number: int) -> str:
    CHARGED.append(number)
    if number == 4 and __name__ == "__main__":
        os._exit(0)
    return f"receipt {number}"


class Till(Agent, kind="till"):
    receipts = value(list[str], default=[])

    @handler
    async def on_sale(self, ctx: Context, sale: Sale) -> str:
        self.receipts.append(await ctx.step(charge, sale.number))
        return self.receipts[-1]


async def main(folder: str) -> None:
    for numbers in ((1,), (2, 3, 4)):  # the first process ends with an epoch, and the second one in a step
        async with Participant(Till("a"), folder=folder, durability="turn") as participant:
            for number in numbers:
                await participant.call("till/a", Sale(number), token=f"sale-{number}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
