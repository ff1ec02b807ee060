"""Sums a topic by key in Bytewax, with one worker and one recovery partition. Arguments: MODE SERVERS TOPIC COUNT.

The mode is ``batch`` or ``single``, and chooses the operator.
"""

import json
import sys
from datetime import timedelta
from pathlib import Path

from bytewax import operators
from bytewax.connectors.kafka import KafkaSource, KafkaSourceMessage
from bytewax.dataflow import Dataflow
from bytewax.recovery import RecoveryConfig, init_db_dir
from bytewax.run import cli_main
from bytewax.testing import TestingSink

from .stream_records import CONSUMER_SETTINGS, Meter


def route(record: KafkaSourceMessage) -> tuple[str, int]:
    """Decode an order."""
    order = json.loads(record.value)
    return order["customer"], order["cents"]


class Account(operators.StatefulBatchLogic):
    """One customer's sum."""

    def __init__(self, total: int | None) -> None:
        self.total = total or 0

    def on_batch(self, batch: list[int]) -> tuple[list[None], bool]:
        """Add the orders."""
        cents = sum(batch)
        self.total += cents
        meter.add(cents)
        return [], self.RETAIN

    def snapshot(self) -> int:
        """Return the state."""
        return self.total


def add_order(total: int | None, cents: int) -> tuple[int, list[None]]:
    """Add one order, and emit nothing."""
    meter.add(cents)
    return (total or 0) + cents, []


if __name__ == "__main__":
    mode, servers, topic, count = sys.argv[1:]
    flow = Dataflow("stream")
    records = operators.input("orders", flow, KafkaSource([servers], [topic], add_config=CONSUMER_SETTINGS))
    orders = operators.map("route", records, route)
    if mode == "batch":
        accounts = operators.stateful_batch("accounts", orders, Account)
    else:
        accounts = operators.stateful_flat_map("accounts", orders, add_order)
    operators.output("nothing", accounts, TestingSink([]))
    init_db_dir(Path.cwd(), 1)
    meter = Meter(int(count))
    cli_main(flow, epoch_interval=timedelta(seconds=10), recovery_config=RecoveryConfig(Path.cwd()))
