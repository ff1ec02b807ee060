"""Backlog: memory with 100,000 queued inputs, and the cost of a restart with them.

Measured: the peak memory of a program with ``folder=`` and default settings. Each input goes to its own agent, whose
step waits for a service that does not answer. The program then answers a call to another kind, and commits an epoch.
It stops as in a crash, and a second run recovers the backlog.

Reference: the same with a tenth of the inputs.

Bound: 1 for memory, if queued inputs took none. A restart that is linear in the backlog takes at most 10 times the CPU.
"""

from __future__ import annotations

from functools import partial

from simulations.processes.bench.measure import Row, Settings, round_robin, row_of, scratch_folder
from simulations.processes.bench.running import python_program, run_to_end

NAME = "backlog"
_ROWS = (("memory", "MB", 2), ("memory of a restart", "MB", 2), ("CPU of a restart", "s", 10))


async def run(settings: Settings) -> list[Row]:
    """Run the program with both sizes."""
    count, cycles = settings.pick((20, 1), (100_000, 1), (100_000, 5))
    results = await round_robin({"large": partial(_measure, count), "small": partial(_measure, count // 10)}, cycles)
    return [
        row_of(
            NAME,
            f"{resource} with {count:,} queued inputs",
            f"{count:,} / {count // 10:,} inputs",
            [(large[index], small[index]) for large, small in zip(*results.values(), strict=True)],
            bar=bar,
            against=f"{count // 10:,} inputs",
            unit=unit,
        )
        for index, (resource, unit, bar) in enumerate(_ROWS)
    ]


async def _measure(count: int) -> tuple[float, float, float]:
    """Return one figure for each of `_ROWS`."""
    with scratch_folder() as folder:
        _, peak, _ = (await run_to_end(python_program("backlog", "folder", count), folder)).split()
        cpu, restart_peak, requests = (await run_to_end(python_program("backlog", "folder", 0), folder)).split()
    if not int(requests):
        raise RuntimeError("the restarted program has not resumed its backlog")
    return int(peak) / 1e6, int(restart_peak) / 1e6, float(cpu)
