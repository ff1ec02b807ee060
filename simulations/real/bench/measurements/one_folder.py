"""One folder: the time from ``kill -9`` to the next durable step, and steps a second.

Measured: a program with ``folder=`` whose agents make nothing but steps. It is killed while it makes them as fast as it can.

Reference: half a second more than Python's own start. The benchmark ``peers`` compares the same work with DBOS.

Bound: the imports take 0.2 s. A step waits for two syncs, which all agents share.
"""

from __future__ import annotations

import asyncio
import sys
import time

from simulations.real.bench.measure import Row, Settings, median, row_of
from simulations.real.bench.peers.running import python_program
from simulations.real.bench.peers.steps import MANY, Steps, measure_steps

NAME = "one-folder"
RESTART_SECONDS = 0.5


async def run(settings: Settings) -> list[Row]:
    """Measure some restarts."""
    cycles, seconds = settings.pick(1, 3, 15), settings.pick(0.05, 1.0, 3.0)
    figures = [await measure_steps(python_program("folder_steps"), seconds) for _ in range(cycles)]
    restarts = [(each.restart, await _python_start() + RESTART_SECONDS) for each in figures]
    usual = Steps(*map(median, zip(*figures, strict=True)))
    notes = f"{usual.restart:.2f} s; steps/s of 1 agent {usual.turns_of_one:,.0f}, of {MANY} {usual.turns_of_many:,.0f}"
    metric = f"s / (Python's start + {RESTART_SECONDS} s)"
    return [row_of(NAME, "restart", metric, restarts, bar=1.0, unit="s", notes=notes)]


async def _python_start() -> float:
    began = time.perf_counter()
    await (await asyncio.create_subprocess_exec(sys.executable, "-c", "pass")).wait()
    return time.perf_counter() - began
