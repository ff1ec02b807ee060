"""Stream: sums by key over a Kafka topic, with records of 200 bytes and 100 keys.

Measured: the CPU per record of a program with ``folder=`` and a `KafkaSource`, and its memory behind a long lag.
The programs stop well before the topic's end, where the client polls noida-db in a busy loop. The lag is in
Redis, because noida-db does not limit the size of a fetch.

Reference: Bytewax with recovery, a plain consumer, a loop of ``ingest``, and a tenth of the lag.

Bound: the plain consumer, which only fetches, decodes and adds.
"""

from __future__ import annotations

import asyncio
import importlib.util
import os
import shutil
import sys
from functools import partial
from typing import TYPE_CHECKING, Final

from simulations.processes.bench.measure import Row, Settings, peer_comparison_rows, round_robin, row_of, scratch_folder
from simulations.processes.bench.programs.stream_records import KEYS, value_of
from simulations.processes.bench.running import PATIENCE_SECONDS, python_program, run_to_end
from simulations.processes.bench.systems import systems

if TYPE_CHECKING:
    from collections.abc import Sequence

NAME = "stream"
_RECORDS_PER_FLUSH: Final = 10_000
_UNREAD_RECORDS: Final = 25_000
"""Enough to keep the client's queue full, so that it does not poll."""
_APPEND: Final = "for n = 1, ARGV[1] do redis.call('XADD', KEYS[1], '*', 'value', ARGV[2 + n % (#ARGV - 1)]) end"


def find_broker() -> str | None:
    """Return the path of the Kafka-compatible broker, from ``make kafka-broker`` or on PATH."""
    return shutil.which("noida-db", path=os.pathsep.join([f"{sys.prefix}/kafka-broker/bin", *os.get_exec_path()]))


async def run(settings: Settings) -> list[Row]:
    """Fill a long and a short topic, and run each program a few times."""
    broker = find_broker()
    redis = shutil.which("redis-server")
    if broker is None or redis is None or not all(map(importlib.util.find_spec, ("confluent_kafka", "redis"))):
        sys.stderr.write(
            "Streams are left out: they need redis-server, and `pip install confluent-kafka redis noida-db==0.2.3`.\n"
        )
        return []
    count, cycles = settings.pick((200, 1), (200_000, 3), (200_000, 7))
    lag = 5 * count
    async with systems() as started:
        servers = await started.kafka(broker)
        await asyncio.to_thread(_fill, servers, "long", count + _UNREAD_RECORDS)
        await asyncio.to_thread(_fill, servers, "short", count // 10 + _UNREAD_RECORDS)
        url = await started.redis(redis)
        await asyncio.to_thread(_fill_redis, url, {"long": lag, "short": lag // 10})
        arguments = (servers, "long", count)
        commands = {mode: python_program("folder_stream", mode, *arguments) for mode in ("batch", "single")}
        for mode in ("default", "ingest"):  # with all records, `ingest` would take minutes
            commands[mode] = python_program("folder_stream", mode, servers, "short", count // 10)
        commands["stalled"] = python_program("folder_stream", "stalled", url, "long", count)
        commands["short lag"] = python_program("folder_stream", "stalled", url, "short", count)
        commands["plain"] = python_program("plain_stream", *arguments)
        if peer := settings.peers.get("Bytewax"):
            commands["Bytewax"] = python_program("bytewax_stream", *arguments, python=peer.python)
        figures = await round_robin({name: partial(_measure, command) for name, command in commands.items()}, cycles)

    def beside_peer(case: str, ours: str, bar: float) -> list[Row]:
        return peer_comparison_rows(NAME, case, "µs", figures, settings.peers, bars={"Bytewax": bar}, ours=ours)

    def beside(case: str, ours: str, theirs: str, against: str, *, bar: float | None = None, unit: str = "µs") -> Row:
        samples = list(zip(figures[ours], figures[theirs], strict=True))
        return row_of(NAME, case, f"Cleancut / {against}", samples, bar=bar, against=against, unit=unit)

    batched = "CPU per Kafka record, in batches"
    return [
        *beside_peer(batched, "batch", 0.9),
        beside(batched, "batch", "plain", "a plain consumer"),
        *beside_peer("CPU per Kafka record, with a turn for each", "single", 3.5),
        beside("CPU per Kafka record, with default settings", "default", "ingest", "a loop of `ingest`", bar=0.25),
        beside(
            f"memory while {lag:,} records wait in Redis",
            "stalled",
            "short lag",
            f"{lag // 10:,} records",
            bar=1.3,
            unit="MB",
        ),
    ]


def _fill(servers: str, topic: str, count: int) -> None:
    from confluent_kafka import Producer

    producer = Producer({"bootstrap.servers": servers, "log_level": 0})
    for first in range(0, count, _RECORDS_PER_FLUSH):
        for number in range(first, min(count, first + _RECORDS_PER_FLUSH)):
            producer.produce(topic, value_of(number), partition=0)
        if producer.flush(PATIENCE_SECONDS):
            raise RuntimeError(f"the broker at {servers} does not accept records")


def _fill_redis(url: str, counts: dict[str, int]) -> None:
    from redis import Redis

    with Redis.from_url(url, socket_timeout=PATIENCE_SECONDS) as client:
        for stream, count in counts.items():
            client.eval(_APPEND, 1, stream, count, *map(value_of, range(KEYS)))


async def _measure(command: Sequence[object]) -> float:
    with scratch_folder() as folder:
        return float(await run_to_end(command, folder))
