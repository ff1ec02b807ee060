"""A bank that declares its money, and whose turns can be kept open at each stage of a payment."""

import asyncio
import sys
from dataclasses import dataclass
from decimal import Decimal

from cleancut import Agent, Context, Participant, Quantity, handler, value

LARGE = Decimal("90071992547409931.25")


@dataclass
class Deposit:
    amount: Decimal


@dataclass
class Pay:
    to: str
    amount: Decimal
    how: str = "send"


class Account(Agent, kind="account"):
    balance = value(Decimal, default=Decimal(0))

    @handler
    def on_deposit(self, ctx: Context, deposit: Deposit) -> None:
        self.balance += deposit.amount

    @handler
    async def on_pay(self, ctx: Context, pay: Pay) -> None:
        self.balance -= pay.amount
        if pay.how == "send":
            ctx.send(pay.to, Deposit(pay.amount))
            return
        if pay.how == "commit":
            await ctx.commit()
        await ctx.call(pay.to, Deposit(pay.amount))
        await ctx.ask(f"Finish the payment of {self.name}?", answer=bool)


money = Quantity({Account: "balance"}, {Deposit: lambda deposit: deposit.amount})


async def main(folder):
    async with Participant(hosts=[Account], folder=folder, quantities={"money": money}) as participant:
        await participant.call("account/ann", Deposit(LARGE))
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
