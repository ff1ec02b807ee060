"""Sleepers: CPU and memory of a restart with 100,000 agents that sleep.

Measured: a complete run of a program with ``folder=``. It starts, calls one agent, takes a final epoch, and exits, so
work deferred until after the first reply counts too. A sleeping agent's state is only in the store.

Reference: the same on an empty folder.

Bound: the same as on an empty folder, if only the record of the agent that is called is read.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from simulations.processes.bench.measure import Row, Settings, round_robin, row_of, scratch_folder
from simulations.processes.bench.running import python_program, run_to_end

if TYPE_CHECKING:
    from pathlib import Path

NAME = "sleepers"


async def run(settings: Settings) -> list[Row]:
    """Fill a folder, and start on it a few times."""
    count, cycles = settings.pick((20, 1), (100_000, 3), (100_000, 15))
    with scratch_folder() as folder:
        await _run_once(folder, count)
        results = await round_robin(
            {"full": partial(_run_once, folder), "empty": partial(_run_on_empty_folder)}, cycles
        )
    if results["full"][-1][2] != 2 + cycles:
        raise RuntimeError("the agent that was called has lost its count")
    return [
        row_of(
            NAME,
            f"{resource} of a restart with {count:,} sleepers",
            "full / empty folder",
            [(full[index], empty[index]) for full, empty in zip(*results.values(), strict=True)],
            bar=1.3,
            against="an empty folder",
            unit=unit,
        )
        for index, (resource, unit) in enumerate((("CPU", "s"), ("memory", "MB")))
    ]


async def _run_once(folder: Path, new_agents: int = 0) -> tuple[float, float, int]:
    """Run the program once. Return its CPU seconds, peak memory in MB, and the agent's reply."""
    cpu, peak, reply = (await run_to_end(python_program("sleepers", "folder", new_agents), folder)).split()
    return float(cpu), int(peak) / 1e6, int(reply)


async def _run_on_empty_folder() -> tuple[float, float, int]:
    with scratch_folder() as folder:
        return await _run_once(folder)
