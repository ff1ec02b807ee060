"""The load generator of the ``workflow`` benchmark.

Each line "rounds width" on standard input requests one measurement, and is answered with a line of JSON. A round starts
`width` workflows at once. When all have run their steps, it sends each its approval, and checks the results.
"""

import asyncio
import json
import os
import statistics
import sys
import time
from collections.abc import Awaitable, Callable

from .orders import say

STEPS = 5
CREATE = "CREATE TABLE IF NOT EXISTS bookings (name TEXT PRIMARY KEY)"
INSERT = "INSERT INTO bookings VALUES (:name)"

_waiting: dict[str, asyncio.Event] = {}


def report_waiting(name: str) -> None:
    """Note that a workflow is about to wait for its approval."""
    _waiting[name].set()


async def serve[Handle](
    start: Callable[[str], Awaitable[Handle]], approve: Callable[[str, Handle], Awaitable[str]]
) -> None:
    """Run the requested measurements. `approve` returns the workflow's result, which must be its name."""

    async def run_round(width: int) -> float:
        names = [os.urandom(12).hex() for _ in range(width)]
        _waiting.update((name, asyncio.Event()) for name in names)
        began = time.perf_counter()
        handles = await asyncio.gather(*map(start, names))
        for name in names:
            await _waiting[name].wait()
        if await asyncio.gather(*map(approve, names, handles)) != names:
            raise RuntimeError("a workflow has returned a wrong result")
        _waiting.clear()
        return time.perf_counter() - began

    say("ready")
    while line := await asyncio.to_thread(sys.stdin.readline):
        rounds, width = map(int, line.split())
        cpu_before = time.process_time()
        durations = [await run_round(width) for _ in range(rounds)]
        say(json.dumps({"ms": 1000 * statistics.median(durations), "cpu": time.process_time() - cpu_before}))
