"""Sums a topic by key in a dict, and saves nothing. Arguments: SERVERS TOPIC COUNT."""

import json
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any

from confluent_kafka import Consumer, TopicPartition

from .stream_records import CONSUMER_SETTINGS, Meter


def read_orders(servers: str, topic: str, count: int) -> Iterator[list[Any]]:
    """Yield the decoded records of each read, until there were `count`."""
    consumer = Consumer({**CONSUMER_SETTINGS, "bootstrap.servers": servers, "group.id": "bench"})
    consumer.assign([TopicPartition(topic, 0, 0)])
    while count:
        messages = consumer.consume(min(count, 1_000), 0.1)
        count -= len(messages)
        yield [json.loads(message.value() or b"") for message in messages]


def main(servers: str, topic: str, count: str) -> None:
    """Sum until the meter ends the process."""
    meter = Meter(int(count))
    totals: Counter[str] = Counter()
    for orders in read_orders(servers, topic, int(count)):
        for order in orders:
            totals[order["customer"]] += order["cents"]
        meter.add(len(orders))


if __name__ == "__main__":
    main(*sys.argv[1:])
