"""A worker that pays for each record of a Redis stream. Its arguments are a folder and the server's URL.

Each payment is a line in ``paid`` in that folder. If ``crash`` exists there, the worker removes it and kills itself
after the first record of a batch.
"""

import asyncio
import os
import signal
import sys
from pathlib import Path

from cleancut import Agent, Context, Participant, handler, value
from cleancut.streams import Batch, RedisSource
from tests.support.programs.stream_shop import Booked, Deposit, route

FOLDER = Path(sys.argv[1])


def pay(number: int) -> None:
    with (FOLDER / "paid").open("a") as paid:
        print(number, file=paid)


def crash_if_asked() -> None:
    if (FOLDER / "crash").exists():
        (FOLDER / "crash").unlink()
        os.kill(os.getpid(), signal.SIGKILL)


class Account(Agent, kind="account"):
    numbers = value(list[int], default=[])

    @handler
    async def on_batch(self, ctx: Context, batch: Batch[Deposit]) -> None:
        for deposit in batch:
            await ctx.step(pay, deposit.number)
            self.numbers.append(deposit.number)
            crash_if_asked()

    @handler(read_only=True)
    def on_booked(self, ctx: Context, _: Booked) -> list[int]:
        return self.numbers


async def main() -> None:
    source = RedisSource("orders", sys.argv[2], streams=["shop:orders"], route=route, batch=True)
    async with Participant(hosts=[Account], folder=FOLDER / "shop", sources=[source]) as worker:
        print("ready", flush=True)
        await worker.run()


if __name__ == "__main__":
    asyncio.run(main())
