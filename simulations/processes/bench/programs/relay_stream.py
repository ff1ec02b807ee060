"""Copies a topic through agents, with default settings. Arguments: MODE SERVERS INPUT OUTPUT FOLDER WORKER.

FOLDER is its own, or a cluster's. Both have the durability ``turn``, which is the default of the former.

``single`` has a turn for each record. ``batch`` has ``batch=True``, and so has ``memory``, which writes to a
`MemorySink` instead of the topic. The program prints how many outputs it has delivered, first when it is ready.
"""

import asyncio
import json
import sys
from dataclasses import dataclass

from cleancut.streams import Batch, KafkaSink, KafkaSource, Record
from participant import Agent, Context, Participant, handler
from participant.sinks import MemorySink

MODE, SERVERS, INPUT, OUTPUT, FOLDER, WORKER = sys.argv[1:]
_REPORT_SECONDS = 0.05


@dataclass
class Order:
    """One record."""

    text: str


class Account(Agent, kind="account"):
    """Emits one customer's records."""

    @handler
    def on_order(self, ctx: Context, order: Order) -> None:
        """Emit one record."""
        ctx.emit("copies", order.text)

    @handler
    def on_orders(self, ctx: Context, orders: Batch[Order]) -> None:
        """Emit the records of one read."""
        for order in orders:
            ctx.emit("copies", order.text)


def route(record: Record) -> tuple[str, Order]:
    """Find a record's customer."""
    text = (record.value or b"").decode()
    return f"account/{json.loads(text)['customer']}", Order(text)


async def main() -> None:
    """Run until the process is killed."""
    source = KafkaSource("orders", SERVERS, topic=INPUT, route=route, batch=MODE != "single")
    sink = MemorySink("copies") if MODE == "memory" else KafkaSink("copies", SERVERS, topic=OUTPUT)
    async with Participant(
        id=WORKER, hosts=[Account], sources=[source], sinks=[sink], folder=FOLDER, durability="turn"
    ) as worker:
        await worker.wait_member()
        reported = None
        while True:
            delivered = worker.statistics()["outputs_delivered"]
            if delivered != reported:
                reported = delivered
                sys.stdout.write(f"{delivered}\n")
                sys.stdout.flush()
            await asyncio.sleep(_REPORT_SECONDS)


if __name__ == "__main__":
    asyncio.run(main())
