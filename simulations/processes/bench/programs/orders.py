"""How every program makes its calls and times them.

A line "steps clients seconds" on standard input is an order. Each client has a key of its own, and makes one call after the other.
A call makes so many steps, adds one to the key's count, and returns the count. The answer is a line of JSON.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

counts: dict[str, int] = {}
"""The last reply for each key."""


class Order:
    """One line of input, and the seconds that each of its calls took."""

    def __init__(self, line: str) -> None:
        steps, clients, seconds = line.split()
        self.steps, self.keys = int(steps), [f"k{number}" for number in range(int(clients))]
        self._began, self._seconds = time.perf_counter(), float(seconds)
        self._took: list[float] = []

    def tokens(self) -> Iterator[str]:
        """A new token for each call of one client, and at least one. The time until the next one is asked for is noted."""
        while True:
            token, began = os.urandom(12).hex(), time.perf_counter()
            yield token
            self._took.append((ended := time.perf_counter()) - began)
            if ended - self._began >= self._seconds:
                return

    def answer(self) -> None:
        """Tell the benchmark."""
        say(json.dumps({"took": self._took, "seconds": time.perf_counter() - self._began}))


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
    """Carry out orders with ``call(key, steps, token)`` until the input ends."""

    async def client(order: Order, key: str) -> None:
        for token in order.tokens():
            check(key, await call(key, order.steps, token))

    say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        order = Order(line)
        await asyncio.gather(*(client(order, key) for key in order.keys))
        order.answer()


def serve_blocking(call: Callable[[str, int, str], int]) -> None:
    """The same for a function that blocks. Each client has a thread, and a single one pays for no hand-off to it."""

    def client(order: Order, key: str) -> None:
        for token in order.tokens():
            check(key, call(key, order.steps, token))

    say("ready")
    for line in sys.stdin:
        order = Order(line)
        with ThreadPoolExecutor(len(order.keys)) as pool:
            list((pool.map if order.keys[1:] else map)(partial(client, order), order.keys))
        order.answer()
