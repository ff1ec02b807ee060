"""Sums a topic by key in agents. Arguments: MODE SERVERS TOPIC COUNT.

``batch`` and ``single`` have the durability ``epoch`` and no history. The other modes have default settings:
``default`` has a source, ``ingest`` a consumer of its own, ``stalled`` has agents that hang, and
``buckets`` hashes the keys onto 64 agents.
"""

import asyncio
import json
import sys
import zlib
from dataclasses import dataclass
from typing import Any

from cleancut.streams import Batch, KafkaSource, Record
from participant import Agent, Context, Participant, handler, keyed, value

from .plain_stream import read_orders
from .stream_records import Meter, finish

MODE, SERVERS, TOPIC, COUNT = sys.argv[1:]
IS_TUNED = MODE in {"batch", "single"}
meter: Meter


@dataclass
class Order:
    """One record."""

    cents: int


class Account(Agent, kind="account", history=not IS_TUNED):
    """One customer's sum."""

    total = value(int, default=0)

    @handler
    def on_order(self, ctx: Context, order: Order) -> None:
        """Add one order."""
        self.total += order.cents
        meter.add(order.cents)

    @handler
    def on_orders(self, ctx: Context, orders: Batch[Order]) -> None:
        """Add the orders of one read."""
        cents = sum([order.cents for order in orders])
        self.total += cents
        meter.add(cents)


@dataclass
class Sale:
    """One record, for an agent that has many customers."""

    customer: str
    cents: int


class Bucket(Agent, kind="bucket"):
    """The sums of many customers."""

    totals = keyed(str, int)

    @handler
    def on_sales(self, ctx: Context, sales: Batch[Sale]) -> None:
        """Add the sales of one read."""
        totals = self.totals
        cents = 0
        for sale in sales:
            totals[sale.customer] = totals.get(sale.customer, 0) + sale.cents
            cents += sale.cents
        meter.add(cents)


class Stalled(Agent, kind="account"):
    """Lets a backlog build up."""

    @handler
    async def on_order(self, ctx: Context, order: Order) -> None:
        """Wait for longer than the program runs."""
        await ctx.sleep("1h")


def route(record: Record) -> tuple[str, Order]:
    """Decode an order."""
    order = json.loads(record.value or b"")
    return f"account/{order['customer']}", Order(order["cents"])


def route_to_bucket(record: Record) -> tuple[str, Sale]:
    """Decode an order, and choose its bucket."""
    order = json.loads(record.value or b"")
    return f"bucket/{zlib.crc32(order['customer'].encode()) % 64}", Sale(order["customer"], order["cents"])


async def ingest_all(host: Participant) -> None:
    """Do a source's work by hand. The records of one read share a sync."""
    for orders in read_orders(SERVERS, TOPIC, int(COUNT)):
        inputs = ((f"account/{order['customer']}", Order(order["cents"]), order["note"][-9:]) for order in orders)
        await asyncio.gather(*(host.ingest(agent, order, token=token) for agent, order, token in inputs))


async def report_memory() -> None:
    """Print the peak memory in megabytes, once the source has read nothing for two seconds."""
    progressed = asyncio.Event()

    def watched_route(record: Record) -> tuple[str, Order]:
        progressed.set()
        return route(record)

    source = KafkaSource("orders", SERVERS, topic=TOPIC, route=watched_route)
    async with Participant(hosts=[Stalled], sources=[source], folder="folder"):
        await progressed.wait()
        while progressed.is_set():
            progressed.clear()
            await asyncio.sleep(2)
        finish(0)


async def report_cpu() -> None:
    """Sum until the meter ends the process."""
    global meter  # noqa: PLW0603 - shared with the agents
    settings: dict[str, Any] = {}
    if IS_TUNED:
        settings["durability"] = "epoch"
    if MODE == "buckets":
        settings["sources"] = [KafkaSource("orders", SERVERS, topic=TOPIC, route=route_to_bucket, batch=True)]
    elif MODE != "ingest":
        settings["sources"] = [KafkaSource("orders", SERVERS, topic=TOPIC, route=route, batch=MODE == "batch")]
    async with Participant(hosts=[Account, Bucket], folder="folder", **settings) as host:
        meter = Meter(int(COUNT))
        if MODE == "ingest":
            await ingest_all(host)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(report_memory() if MODE == "stalled" else report_cpu())
