"""The load generator shared by all benchmark programs: makes calls and times them.

Each line "steps clients seconds" on standard input requests one measurement, and is answered with a line of JSON. Each
client makes sequential calls on its own key. A call runs `steps` steps, increments the key's count, and returns it.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

counts: dict[str, int] = {}
"""The last reply for each key."""


class Measurement:
    """One line of input, and the seconds that each of its calls took."""

    def __init__(self, line: str) -> None:
        steps, clients, seconds = line.split()
        self.steps, self.keys = int(steps), [f"k{number}" for number in range(int(clients))]
        self._began, self._seconds = time.perf_counter(), float(seconds)
        self._took: list[float] = []

    def tokens(self) -> Iterator[str]:
        """Yield an idempotency key per call until time is up, at least once. Time each call across the yield."""
        while True:
            token = os.urandom(12).hex()
            began = time.perf_counter()
            yield token
            ended = time.perf_counter()
            self._took.append(ended - began)
            if ended - self._began >= self._seconds:
                return

    def answer(self) -> None:
        """Print the timings as JSON."""
        say(json.dumps({"took": self._took, "seconds": time.perf_counter() - self._began}))


def process_figure(file: str, name: str) -> int:
    """Read a number from one of Linux's files about this process."""
    return int(Path("/proc/self", file).read_text(encoding="utf-8").partition(f"{name}:")[2].split()[0])


def say(line: str) -> None:
    """Write a line to the benchmark."""
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def check(key: str, count: int) -> None:
    """End the program if a call has not done its work exactly once."""
    if count != counts.get(key, count - 1) + 1:
        raise RuntimeError(f"the count of {key} is {count} after {counts[key]}")
    counts[key] = count


async def serve(call: Callable[[str, int, str], Awaitable[int]]) -> None:
    """Run the requested measurements with ``call(key, steps, idempotency_key)`` until standard input closes."""

    async def client(measurement: Measurement, key: str) -> None:
        for token in measurement.tokens():
            check(key, await call(key, measurement.steps, token))

    say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        measurement = Measurement(line)
        await asyncio.gather(*(client(measurement, key) for key in measurement.keys))
        measurement.answer()


def serve_blocking(call: Callable[[str, int, str], int]) -> None:
    """Like `serve`, for a blocking function. Each client gets a thread; a single client runs on the main thread."""

    def client(measurement: Measurement, key: str) -> None:
        for token in measurement.tokens():
            check(key, call(key, measurement.steps, token))

    say("ready")
    for line in sys.stdin:
        measurement = Measurement(line)
        with ThreadPoolExecutor(len(measurement.keys)) as pool:
            map_clients = pool.map if len(measurement.keys) > 1 else map
            list(map_clients(partial(client, measurement), measurement.keys))
        measurement.answer()
