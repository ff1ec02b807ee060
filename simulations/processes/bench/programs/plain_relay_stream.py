"""Copies a topic with one transaction for each read. Arguments: MODE SERVERS INPUT OUTPUT.

With ``timed``, a read collects records for up to 100 ms. With ``eager``, it takes only those that have arrived.
It does not even commit its offsets.
"""

import sys

from confluent_kafka import Consumer, Producer, TopicPartition

from .stream_records import CONSUMER_SETTINGS


def main(mode: str, servers: str, source: str, target: str) -> None:
    """Run until the process is killed."""
    consumer = Consumer({**CONSUMER_SETTINGS, "bootstrap.servers": servers, "group.id": target})
    consumer.assign([TopicPartition(source, 0, 0)])
    producer = Producer({"bootstrap.servers": servers, "transactional.id": target, "log_level": 0})
    producer.init_transactions()
    while True:
        if mode == "timed":
            messages = consumer.consume(1_000, 0.1)
        else:
            messages = consumer.consume(1, 0.1) + consumer.consume(999, 0)
        if not messages:
            continue
        producer.begin_transaction()
        for message in messages:
            producer.produce(target, message.value())
        producer.commit_transaction()


if __name__ == "__main__":
    main(*sys.argv[1:])
