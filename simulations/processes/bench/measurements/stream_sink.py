"""Stream sink: outputs of 200 bytes a second, from a backlog in one Kafka topic into another.

Measured: a program with ``batch=True`` and a `KafkaSink`, as one worker and as three, in a cluster with the durability
``turn``. The backlog is written in one transaction after a warm-up, and the clock starts at its commit.

Reference: the same program with a `MemorySink`, and one worker.

Bound: the `MemorySink`.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from functools import partial
from typing import Final

from simulations.processes.bench.measure import Row, Settings, round_robin, row_of
from simulations.processes.bench.measurements.stream import create_topic, fill, kafka_is_available
from simulations.processes.bench.running import PATIENCE_SECONDS, Program, python_program
from simulations.processes.bench.systems import systems

NAME = "stream-sink"
_PARTITIONS: Final = 3
_WARM_UP_RECORDS: Final = 300
"""They reach every agent from every partition, so that no agent or connection starts during the measurement."""


async def run(settings: Settings) -> list[Row]:
    """Copy a backlog a few times with each program."""
    if not kafka_is_available(NAME):
        return []
    count, cycles = settings.pick((200, 1), (100_000, 3), (200_000, 7))
    async with systems() as started:
        rate = partial(_rate, await started.kafka(), count)
        measures = {"one": partial(rate, "batch", 1), "memory": partial(rate, "memory", 1)}
        if settings.size != "tiny":
            measures["three"] = partial(rate, "batch", 3)
        figures = await round_robin(measures, cycles)

    def beside(case: str, ours: str, theirs: str, against: str, bar: float) -> Row:
        samples = list(zip(figures[ours], figures[theirs], strict=True))
        metric = f"Cleancut / {against}"
        return row_of(NAME, case, metric, samples, bar=bar, at_least=True, against=against, unit="a second")

    rows = [beside("outputs into Kafka, from a backlog", "one", "memory", "a `MemorySink`", 0.5)]
    if "three" in figures:
        rows.append(beside("the same with three workers", "three", "one", "one worker", 1))
    return rows


async def _rate(servers: str, count: int, mode: str, workers: int) -> float:
    from confluent_kafka import Producer

    source, target = f"in-{secrets.token_hex(4)}", f"out-{secrets.token_hex(4)}"
    for topic in (source, target):
        await asyncio.to_thread(create_topic, servers, topic, _PARTITIONS)
    config = {"bootstrap.servers": servers, "log_level": 0, "transaction.timeout.ms": 1_000 * PATIENCE_SECONDS}
    producer = Producer({**config, "transactional.id": source})
    await asyncio.to_thread(producer.init_transactions)

    async def write(records: int) -> None:
        producer.begin_transaction()
        await asyncio.to_thread(fill, producer, source, records, _PARTITIONS)
        await asyncio.to_thread(producer.commit_transaction)

    async with systems() as started:
        cluster = await started.cluster({"durability": "turn"})
        delivered: dict[Program, int] = {}
        for number in range(workers):
            command = python_program("relay_stream", mode, servers, source, target, cluster.folder, f"worker-{number}")
            delivered[await started.start(command)] = 0
        await write(_WARM_UP_RECORDS)
        await _until_delivered(delivered, _WARM_UP_RECORDS)
        await write(count)
        began = time.monotonic()
        await _until_delivered(delivered, _WARM_UP_RECORDS + count)
        return count / (time.monotonic() - began)


async def _until_delivered(delivered: dict[Program, int], total: int) -> None:
    """Update each worker's count from its output, until they add up to `total`."""
    done = asyncio.Event()

    async def follow(program: Program) -> None:
        while sum(delivered.values()) < total:
            delivered[program] = int(await program.line())
        done.set()

    async with asyncio.TaskGroup() as group:
        followers = [group.create_task(follow(program)) for program in delivered]
        await done.wait()
        for follower in followers:
            follower.cancel()
