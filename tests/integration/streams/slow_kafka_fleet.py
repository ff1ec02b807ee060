"""A fleet goes from topic to topic on three brokers with TLS, SCRAM and access lists, while both are killed under load.

`make test-streams` runs it. The fleet's user has exactly the rights that docs/reference/kafka.md lists.
"""

import json
import re
import signal
import sys
import threading
import time
from collections import defaultdict
from contextlib import closing, contextmanager

import pytest
from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

from tests.support.clusters.cli_cluster import CliCluster
from tests.support.prerequisites import ROOT
from tests.support.servers.brokers import kafka_cluster
from tests.support.servers.databases import postgresql_server
from tests.support.waiting import block_until

PARTITIONS = 6
CUSTOMERS = 24
ORDERS_PER_SECOND = 200
BACKLOG_MAX = 2_000
"""The load waits at this many orders without a receipt, or a busy machine would never catch up."""
RECOVERY_SECONDS = 180
PROGRAM = """
import asyncio, json, sys
from dataclasses import dataclass
from cleancut import Agent, Context, Participant, handler, value
from cleancut.streams import KafkaSink, KafkaSource

@dataclass
class Order:
    number: int

class Customer(Agent, kind="customer"):
    orders = value(int, default=0)

    @handler
    def on_order(self, ctx: Context, order: Order) -> None:
        ctx.emit("receipts", [order.number, self.orders])
        self.orders += 1

def route(record):
    return f"customer/{record.key.decode()}", Order(int(record.value))

async def main(servers, login, database):
    source = KafkaSource("orders", servers, topic="orders", route=route, config=login, lag_group="shop")
    sink = KafkaSink("receipts", servers, topic="receipts", config=login)
    async with Participant(hosts=[Customer], sources=[source], sinks=[sink], database=database) as worker:
        print("ready", flush=True)
        await worker.run()

asyncio.run(main(*json.loads(sys.argv[1])))
"""


def grant_documented_rights(kafka):
    page = (ROOT / "docs/reference/kafka.md").read_text()
    rows = re.findall(r"^\| [^|]+ \| (topic|group|transactional id) `([^`]+)` \| ([\w, ]+) \|$", page, re.MULTILINE)
    assert rows, "the page has no table of rights"
    for resource, name, rights in rows:
        operations = rights.replace("DescribeConfigs", "Describe_Configs").replace(",", "").upper()
        pattern = "PREFIXED" if name.endswith("*") else "LITERAL"
        kafka.allow("shop", operations, resource.upper().replace(" ", "_"), name.removesuffix("*"), pattern)


@contextmanager
def load(kafka, receipts):
    """Produce numbered orders in the background. Yields the list of their numbers, which grows."""
    producer = Producer(kafka.config | {"enable.idempotence": True})
    sent = []
    errors = []
    done = threading.Event()

    def produce():
        while not done.wait(0.1):
            if len(sent) - len(receipts.numbers) > BACKLOG_MAX:
                continue
            for number in range(len(sent), len(sent) + ORDERS_PER_SECOND // 10):
                key = f"c{number % CUSTOMERS}"
                producer.produce("orders", str(number), key, on_delivery=lambda error, _: errors.append(error))
                sent.append(number)
            producer.poll(0)

    thread = threading.Thread(target=produce)
    thread.start()
    try:
        yield sent
    finally:
        done.set()
        thread.join()
    assert producer.flush(RECOVERY_SECONDS) == 0
    assert not any(errors)


class Receipts:
    """Follows the committed records of the output topic."""

    def __init__(self, kafka):
        self._consumer = Consumer(kafka.config | {"group.id": "check", "isolation.level": "read_committed"})
        self._consumer.assign([TopicPartition("receipts", number, OFFSET_BEGINNING) for number in range(PARTITIONS)])
        self.by_customer = defaultdict(list)
        self.numbers = set()

    def poll(self, seconds=0.2):
        messages = [message for message in self._consumer.consume(10_000, seconds) if message.error() is None]
        for message in messages:
            number, count = json.loads(message.value())
            self.by_customer[message.key().decode()].append((number, count))
            self.numbers.add(number)
        return len(messages)

    def await_orders(self, count, what):
        def have_arrived():
            self.poll()
            return self.numbers.issuperset(range(count))

        block_until(have_arrived, f"the receipts for {count} orders, {what}", RECOVERY_SECONDS)
        print(f"{time.strftime('%X')} {count:,} receipts, {what}")

    def close(self):
        self._consumer.close()


@pytest.mark.timeout(1800)
def test_each_order_has_one_receipt_through_kills_of_brokers_and_workers(tmp_path):
    settings = {"auto.create.topics.enable": "false", "min.insync.replicas": 2}
    with (
        kafka_cluster(tmp_path / "kafka", 3, settings=settings, users=["shop"]) as kafka,
        postgresql_server() as server,
        closing(CliCluster(tmp_path / "fleet", 1)) as fleet,
    ):
        brokers = kafka.cluster
        for topic in ("orders", "receipts"):
            kafka.topic(PARTITIONS, topic, replication_factor=3)
        grant_documented_rights(kafka)
        database = f"postgresql://postgres@127.0.0.1:{server.port}/postgres"
        arguments = json.dumps([brokers.secure_servers, brokers.login("shop"), database])

        def start_worker(name):
            fleet.run(name, [sys.executable, "-c", PROGRAM, arguments], until="ready")

        def is_in_sync():
            topics = kafka.admin.list_topics(timeout=30).topics.values()
            return all(len(partition.isrs) == 3 for topic in topics for partition in topic.partitions.values())

        with closing(Receipts(kafka)) as receipts:
            start_worker("w0")
            start_worker("w1")
            with load(kafka, receipts) as sent:

                def catch_up(what):
                    receipts.await_orders(len(sent) + ORDERS_PER_SECOND, what)

                catch_up("at the start")
                # Each broker has its turn, so every leader, coordinator and controller is lost once.
                for node in range(3):
                    brokers.kill(node)
                    catch_up(f"without broker {node}")
                    fleet.end(f"w{node}", signal.SIGKILL)
                    catch_up(f"without broker {node} and worker {node}")
                    start_worker(f"w{node + 2}")
                    brokers.start(node)
                    block_until(is_in_sync, f"broker {node} has caught up", RECOVERY_SECONDS)
                    catch_up(f"with broker {node} back")
                brokers.kill(0)
                fleet.end("w3", signal.SIGKILL)
                fleet.end("w4", signal.SIGKILL)
                start_worker("w5")
                catch_up("after a broker and all workers were killed at once")
            receipts.await_orders(len(sent), "at the end")

            def lag_group_is_current():
                return sum(kafka.group_offsets("shop", "orders").values()) == len(sent)

            block_until(lag_group_is_current, seconds=RECOVERY_SECONDS)
            assert fleet.end("w5") == 0
            while receipts.poll(3):  # a duplicate may come last
                pass

    # The count in a receipt is the agent's state, so it also shows an order that was handled twice or out of order.
    assert receipts.by_customer == {
        f"customer/c{customer}": [(number, count) for count, number in enumerate(sent[customer::CUSTOMERS])]
        for customer in range(CUSTOMERS)
    }
