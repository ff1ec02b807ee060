"""A buyer that goes on after every crash. Run it, kill it, and run it again: ``python examples/first.py``."""

import asyncio
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler, keyed


@dataclass
class Order:
    number: int


async def charge(order: int, *, token: str) -> str:
    print("charging order", order, flush=True)  # call your bank here; the token stands for this one charge
    return f"receipt {token[:8]}"


class Buyer(Agent, kind="buyer"):
    receipts = keyed(int, str)  # survives every crash

    async def on_start(self, ctx: Context) -> None:  # once, not at each start of the process
        ctx.send(self.id, Order(1))

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:  # one message is one transaction
        self.receipts[order.number] = await ctx.step(charge, order.number, idempotent=True)
        ctx.after(1, Order(order.number + 1))  # a timer survives, too


asyncio.run(Participant(Buyer("main"), folder="./shop").run())
