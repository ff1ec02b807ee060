"""A wallet of 100 whose first purchase is cancelled, in a process that is killed. The file ``bank`` has its payments.

``python -m tests.support.programs.stopped_wallet STAGE``, where a stage is a function below.
"""

import asyncio
import os
import signal
import sys
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, Participant, handler, value
from tests.support.waiting import until

ANN = "wallet/ann"
BANK = Path("bank")
bank_answers = asyncio.Event()


@dataclass
class Buy:
    waits: bool = False


def enter(cents: int) -> None:
    with BANK.open("a") as book:
        print(cents, file=book)


async def pay(cents: int, token: str) -> None:
    enter(cents)
    await bank_answers.wait()


class Wallet(Agent, kind="wallet"):
    balance = value(int, default=100)

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> str:
        if self.balance < 100:
            return "too dear"
        await ctx.step(pay, 100, idempotent=True)
        self.balance -= 100
        if buy.waits:
            await ctx.sleep("1h")
        return "bought"


async def cancel_during_payment(participant, buy):
    await participant.ingest(ANN, buy, token="first")
    await until(BANK.exists)
    await participant.cancel(ANN, "first")
    bank_answers.set()


async def book_and_die(participant):
    await cancel_during_payment(participant, Buy())
    await participant.wait_idle()
    os.kill(os.getpid(), signal.SIGKILL)


async def stop_and_die(participant):
    await cancel_during_payment(participant, Buy(waits=True))
    await until(lambda: participant.stopped)
    os.kill(os.getpid(), signal.SIGKILL)


async def buy_again(participant):
    bank_answers.set()
    second = asyncio.ensure_future(participant.call(ANN, Buy()))
    await until(lambda: second.done() or participant.stopped)
    print(second.result() if second.done() else participant.stopped[ANN])
    second.cancel()


async def main():
    async with Participant(hosts=[Wallet], folder="data") as participant:
        await globals()[sys.argv[1]](participant)


if __name__ == "__main__":
    asyncio.run(main())
