"""Calls many counters once each, over HTTP. It takes the arguments of ``http_caller``.

Each line "keys calls clients reply" on standard input requests calls to a random sample of the first `keys` counters.
"""

import asyncio
import os
import random
import sys
from collections.abc import Iterator

from . import http_caller
from .orders import say


async def client(connection: str, keys: Iterator[int], expected: int) -> None:
    """Make calls over one connection until no key is left."""
    call = {"cleancut": http_caller.cleancut, "restate": http_caller.restate}[http_caller.SYSTEM]
    for key in keys:
        reply = await call(str(key), 0, os.urandom(12).hex(), connection)
        if reply != expected:
            raise RuntimeError(f"the count of {key} is {reply} instead of {expected}")


async def main() -> None:
    """Serve the requests until standard input closes."""
    say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        population, calls, clients, expected = map(int, line.split())
        keys = iter(random.sample(range(population), calls))
        await asyncio.gather(*(client(f"client {number}", keys, expected) for number in range(clients)))
        say("done")


if __name__ == "__main__":
    asyncio.run(main())
