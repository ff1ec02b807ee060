"""A worker of `tests.support.clusters.workers` that produces data for the operator's commands to show.

The ordered item selects it: ``poison`` leaves a dead letter, ``slow`` a running step, and ``piano`` an open question. A
completed order leaves state and a timer.
"""

import asyncio
import json
import logging
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, Retry, handler, value
from tests.support.programs.worker_program import serve


@dataclass
class Order:
    item: str


async def charge(item: str) -> str:
    if item == "slow":
        await asyncio.Event().wait()
    return f"receipt for {item}"


class Desk(Agent, kind="desk"):
    failure = Retry(attempts=1)
    sold = value(int, default=0)

    @handler
    async def on_order(self, ctx: Context, order: Order) -> int:
        if order.item == "poison":
            raise ValueError("not for sale")
        await ctx.step(charge, order.item)
        if order.item == "piano":
            await ctx.ask("Sell the piano?", answer=bool)
        ctx.after(86_400, Order("refill"))
        self.sold += 1
        return self.sold


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    asyncio.run(serve(Participant(hosts=[Desk], **json.loads(sys.argv[1])), globals()))
