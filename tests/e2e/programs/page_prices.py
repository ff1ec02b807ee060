"""Orders with awkward numbers and text, for the tests of the web UI."""

import asyncio
import sys
from dataclasses import dataclass
from decimal import Decimal
from typing import Any, Literal

from cleancut import Agent, Context, Participant, WorkflowContext, handler, value, workflow

LARGE = 2**63 + 1
NOTES = ["=1+1", "+49 30 1", "@SUM(A1)", "-2+3", " =1", "\t=1", "a;=1", "a\n=1", 'say "hi", Zoë', "-9.90"]


@dataclass
class Refund:
    euros: float = 0.0
    cents: int = LARGE
    exact: Decimal = Decimal(0)
    batch: Literal[1, 9007199254740993] = 1
    extra: Any = None


@dataclass
class Place:
    owed: Decimal
    note: str = ""


@dataclass
class Review:
    pass


class Order(Agent, kind="order"):
    owed = value(Decimal, default=Decimal(0))
    note = value(str, default="")
    received = value(str, default="")

    @handler
    def on_place(self, ctx: Context, place: Place) -> None:
        self.owed = place.owed
        self.note = place.note

    @handler
    def on_refund(self, ctx: Context, refund: Refund) -> Refund:
        self.received = f"{refund.euros!r} {refund.cents} {refund.exact} {refund.batch} {refund.extra}"
        return refund

    @handler
    async def on_review(self, ctx: Context, review: Review) -> None:
        self.received = str(await ctx.ask({"account": LARGE, "rate": 0.1 + 0.2}, answer=int))


@workflow
async def delivery(ctx: WorkflowContext) -> None:
    pass


async def main(folder):
    async with Participant(hosts=[Order, delivery], folder=folder) as participant:
        for number in range(60):
            note = NOTES[number] if number < len(NOTES) else "plain"
            await participant.call(f"order/{number:02}", Place(Decimal(number) - Decimal("0.50"), note))
        await (await participant.client.start(delivery, "d1")).result()
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
