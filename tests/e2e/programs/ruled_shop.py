"""``ruled_shop.py FOLDER HOST``: buyers on the host `shop`, and their rules on the host `judge`, which has
no agents.
"""

import asyncio
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler, rule, value
from cleancut.sinks import FileSink


@dataclass(frozen=True)
class Spend:
    cents: int


class Buyer(Agent, kind="buyer"):
    spent = value(int, default=0)
    orders = value(int, default=0)

    @handler
    def on_spend(self, ctx: Context, spend: Spend) -> None:
        self.spent += spend.cents
        self.orders += 1
        ctx.emit("orders", spend.cents)


@rule(reads={Buyer: ["spent"]}, otherwise="hold")
def budget(cut):
    return cut.total("spent") <= 200 or f"<b>{cut.total('spent')}</b> cents are spent"


@rule
def faulty(cut):
    return cut.total("order") < 9


rules = [budget, faulty]


async def main(folder, host):
    shop = {"hosts": [Buyer], "sinks": [FileSink("orders", f"{folder}/orders.jsonl")]}
    async with Participant(id=host, folder=folder, **(shop if host == "shop" else {"rules": [budget]})) as participant:
        await participant.wait_member()
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
