"""Resident: the agents in memory while 64 clients call each of 60,000 agents once.

Measured: the largest number of agents in the memory of a program with ``folder=`` and default settings.

Reference: the same during the first half of the calls.

Bound: 1, since the budget for idle agents is reached in the first half.
"""

from __future__ import annotations

from simulations.processes.bench.measure import Row, Settings, row_of, scratch_folder
from simulations.processes.bench.running import python_program, run_to_end

NAME = "resident"


async def run(settings: Settings) -> list[Row]:
    """Run the program once for each cycle."""
    count, cycles = settings.pick((20, 1), (60_000, 1), (60_000, 5))
    samples = []
    for _ in range(cycles):
        with scratch_folder() as folder:
            half, whole = (await run_to_end(python_program("cold_calls", "count", count), folder)).split()
        samples.append((float(whole), float(half)))
    return [
        row_of(
            NAME,
            f"most agents in memory during calls to {count:,}",
            f"{count:,} / {count // 2:,} agents",
            samples,
            bar=1.2,
            against=f"calls to {count // 2:,}",
            unit="agents",
        )
    ]
