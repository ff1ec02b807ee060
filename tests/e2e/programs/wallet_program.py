"""A wallet of 100, whose payments are appended to the file ``payments``.

Usage: FOLDER. It prints ``ready``. For each input line ``TOKEN CENTS``, it submits a withdrawal and prints ``sent``.
"""

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, Participant, Rejected, handler, value


@dataclass
class Withdraw:
    cents: int


def pay(cents: int) -> None:
    with Path("payments").open("a") as payments:
        payments.write(f"{cents}\n")


class Wallet(Agent, kind="wallet"):
    balance = value(int, default=100)

    @handler
    async def on_withdraw(self, ctx: Context, order: Withdraw) -> None:
        if order.cents > self.balance:
            raise Rejected("not enough money")
        self.balance -= order.cents
        await ctx.step(pay, order.cents)


async def main() -> None:
    async with Participant(hosts=[Wallet], folder=sys.argv[1]) as worker:
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            token, cents = line.split()
            await worker.ingest("wallet/ann", Withdraw(int(cents)), token=token)
            print("sent", flush=True)


if __name__ == "__main__":
    asyncio.run(main())
