"""A worker of `Workers` that charges orders at a bank and sends receipts. Both are files in the test's folder."""

import asyncio
import json
import logging
import os
import sys
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, DidNotHappen, DryRun, Participant, handler, value
from cleancut.sinks import FileSink
from tests.support.programs.worker_program import serve

TILLS = 4
"""The number of tills. They book each other's orders, so that messages are in flight between workers."""


@dataclass
class Order:
    name: str
    way: str = "resolve"


@dataclass
class Booked:
    name: str


@dataclass
class Paid:
    pass


def charge(order: str, token: str) -> str:
    with Path(os.environ["TMPDIR"], "bank").open("a") as bank:
        bank.write(f"{order} {token}\n")
    return "charged"


def find(token: str) -> str | DidNotHappen:
    return "found" if token in Path(os.environ["TMPDIR"], "bank").read_text() else DidNotHappen()


class Till(Agent, kind="till"):
    paid = value(tuple[str, ...], default=())

    @handler
    async def on_order(self, ctx: Context, order: Order) -> str:
        options = {"resolve": {"resolve": find}, "idempotent": {"idempotent": True}, "plain": {}}[order.way]
        ctx.emit("receipts", order.name)
        try:
            outcome = await ctx.step(charge, order.name, **options)
        except DryRun:
            return "dry"
        ctx.send(f"till/{int(order.name) // TILLS % TILLS}", Booked(order.name))
        return outcome

    @handler
    def on_booked(self, ctx: Context, booked: Booked) -> None:
        self.paid += (booked.name,)

    @handler
    def on_paid(self, ctx: Context, paid: Paid) -> list[str]:
        return list(self.paid)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    sinks = [FileSink("receipts", Path(os.environ["TMPDIR"], "receipts"))]
    asyncio.run(serve(Participant(hosts=[Till], sinks=sinks, **json.loads(sys.argv[1])), globals()))
