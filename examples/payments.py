"""Reads payments from a stream, charges each at a bank, and writes receipts. Then it goes back in time to fix a bug.

python examples/payments.py localhost:9092            # Kafka: pip install confluent-kafka
python examples/payments.py redis://localhost:6379    # Redis: pip install redis

Each run creates its own topics or stream at the broker, with names that start with `payments-`.
"""

import asyncio
import json
import secrets
import sys
import tempfile
from dataclasses import dataclass

from cleancut import Agent, Context, Participant, handler, value
from cleancut.sinks import FileSink
from cleancut.streams import KafkaSink, KafkaSource, Record, RedisSource

BROKER = sys.argv[1] if len(sys.argv) == 2 else sys.exit(__doc__)
IS_REDIS = BROKER.startswith(("redis://", "rediss://"))
TOPIC = f"payments-{secrets.token_hex(3)}"
charges: list[int] = []


@dataclass
class Payment:
    cents: int


@dataclass
class Statement:
    pass


async def charge(cents: int) -> None:
    charges.append(cents)


class Account(Agent, kind="account"):
    payments = value(int, default=0)
    points = value(int, default=0)
    cents_per_point = 100

    @handler
    async def on_payment(self, ctx: Context, payment: Payment) -> None:
        await ctx.step(charge, payment.cents)
        self.payments += 1
        self.points += payment.cents // self.cents_per_point
        ctx.emit("receipts", {"cents": payment.cents})

    @handler(read_only=True)
    def on_statement(self, ctx: Context, _: Statement) -> tuple[int, int]:
        return self.payments, self.points


class BuggyAccount(Account, kind="account"):
    cents_per_point = 1


def route(record: Record) -> tuple[str, Payment]:
    payment = json.loads(record.value)
    return f"account/{payment['customer']}", Payment(payment["cents"])


def worker(account: type[Account], folder: str) -> Participant:
    if IS_REDIS:
        source = RedisSource("payments", BROKER, streams=[TOPIC], route=route)
        sink = FileSink("receipts", f"{folder}-receipts.jsonl")
    else:
        source = KafkaSource("payments", BROKER, topic=TOPIC, route=route)
        sink = KafkaSink("receipts", BROKER, topic=f"{TOPIC}-receipts")
    return Participant(hosts=[account], sources=[source], sinks=[sink], folder=folder, database="")


# The rest plays the producer and the operator.


def create_topics() -> None:
    from confluent_kafka.admin import AdminClient, NewTopic

    admin = AdminClient({"bootstrap.servers": BROKER})
    for created in admin.create_topics([NewTopic(TOPIC, 1), NewTopic(f"{TOPIC}-receipts", 1)]).values():
        created.result()


def publish(cents: int) -> None:
    payment = json.dumps({"customer": "ann", "cents": cents})
    if IS_REDIS:
        from redis import Redis

        with Redis.from_url(BROKER) as redis:
            redis.xadd(TOPIC, {"value": payment})
    else:
        from confluent_kafka import Producer

        producer = Producer({"bootstrap.servers": BROKER})
        producer.produce(TOPIC, payment)
        producer.flush(30)


async def cleancut(command: str, folder: str) -> None:
    print(f"\n$ cleancut {command}", flush=True)
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "cleancut", *command.split(), "--dir", folder)
    if await process.wait():
        raise RuntimeError(f"`cleancut {command}` has failed")


async def report(shop: Participant, title: str, payments: int) -> None:
    while True:
        await shop.wait_quiet()
        count, points = await shop.call("account/ann", Statement())
        if count == payments and not shop.statistics()["outputs_waiting"]:
            break
    receipts = shop.statistics()["outputs_delivered"]
    print(f"\n{title}: {points} points, charges {charges}, new receipts: {receipts}", flush=True)


async def main(folder: str) -> None:
    publish(100)
    async with worker(Account, folder) as shop:
        await report(shop, "yesterday", 1)
        await cleancut("epoch trigger --name last-night", folder)

    publish(200)
    publish(300)
    async with worker(BuggyAccount, folder) as shop:
        await report(shop, "with the bug", 3)
        await cleancut("sources", folder)

    async with worker(Account, folder) as shop:
        await cleancut("epoch restore last-night --yes", folder)
        await report(shop, "read again", 3)


if __name__ == "__main__":
    if not IS_REDIS:
        create_topics()
    with tempfile.TemporaryDirectory() as parent:
        asyncio.run(main(f"{parent}/shop"))
