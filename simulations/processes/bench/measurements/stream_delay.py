"""Stream delay: the time from a Kafka record to its committed output, at 100 records a second.

Measured: the median, for a program with ``folder=``, a `KafkaSource`, a `KafkaSink` and default settings. The clock
runs from the call that produces a record until a ``read_committed`` consumer has its copy.

Reference: a plain loop that reads for up to 100 ms, and commits one transaction for each read.

Bound: the same loop, if a read never waits for a second record.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import time
from contextlib import closing
from functools import partial
from itertools import count
from typing import Final

from simulations.processes.bench.measure import Row, Settings, median, round_robin, row_of, scratch_folder
from simulations.processes.bench.measurements.stream import create_topic, kafka_is_available
from simulations.processes.bench.programs.stream_records import KEYS, value_of
from simulations.processes.bench.running import python_program, running
from simulations.processes.bench.systems import systems

NAME = "stream-delay"
_SECONDS_BETWEEN_RECORDS: Final = 0.01
_SILENCE_SECONDS: Final = 60


async def run(settings: Settings) -> list[Row]:
    """Run each program a few times."""
    if not kafka_is_available(NAME):
        return []
    records, cycles = settings.pick((10, 1), (500, 3), (2_000, 7))
    async with systems() as started:
        delay = partial(_delay, await started.kafka(), records)
        figures = await round_robin({mode: partial(delay, mode) for mode in ("single", "timed", "eager")}, cycles)

    def beside(theirs: str, against: str, bar: float | None) -> Row:
        samples = list(zip(figures["single"], figures[theirs], strict=True))
        case = "from a record to its committed output"
        return row_of(NAME, case, f"Cleancut / {against}", samples, bar=bar, against=against, unit="ms")

    return [beside("timed", "a loop that reads for 100 ms", 0.5), beside("eager", "a loop that never waits", None)]


async def _delay(servers: str, records: int, mode: str) -> float:
    topics = f"in-{secrets.token_hex(4)}", f"out-{secrets.token_hex(4)}"
    for topic in topics:
        await asyncio.to_thread(create_topic, servers, topic)
    if mode == "single":
        command = python_program("relay_stream", mode, servers, *topics, "folder", "worker")
    else:
        command = python_program("plain_relay_stream", mode, servers, *topics)
    with scratch_folder() as folder:
        async with running(command, folder, server=True) as program:
            try:
                return 1_000 * median(await asyncio.to_thread(_delays, servers, *topics, records))
            except TimeoutError:
                raise program.failure() from None


def _delays(servers: str, source: str, target: str, records: int) -> list[float]:
    """Produce records at a fixed rate, and time their copies. Those sent before all agents have started are ignored."""
    from confluent_kafka import Consumer, Producer, TopicPartition

    config = {"bootstrap.servers": servers, "log_level": 0}
    producer = Producer({**config, "linger.ms": 0})
    sent_at: dict[int, float] = {}
    delays: list[float] = []
    copies = 0
    with closing(Consumer({**config, "group.id": "delays"})) as consumer:
        consumer.assign([TopicPartition(target, 0, 0)])
        due = heard_at = time.monotonic()
        for number in count():
            if copies >= KEYS:
                sent_at[number] = time.monotonic()
            producer.produce(source, value_of(number))
            due += _SECONDS_BETWEEN_RECORDS
            while message := consumer.poll(max(0, due - time.monotonic())):
                heard_at = time.monotonic()
                copies += 1
                if (sent := sent_at.get(int(json.loads(message.value() or b"")["note"]))) is not None:
                    delays.append(heard_at - sent)
            if len(delays) >= records:
                break
            if time.monotonic() > heard_at + _SILENCE_SECONDS:
                raise TimeoutError
    return delays
