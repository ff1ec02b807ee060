"""Idle agents: what 20,000 agents in memory add to the CPU of a message, and of an idle second.

Measured: a program with ``folder=``, a source and default settings. It creates its agents, and waits for an epoch.
It then does nothing for 30 s, which covers all periodic work. Last, 200 of the agents get 50,000 records.

Reference: the same with only those 200 agents.

Bound: 1, if nothing visited an agent that has no work.
"""

from __future__ import annotations

from functools import partial

from simulations.processes.bench.measure import Row, Settings, round_robin, row_of, scratch_folder
from simulations.processes.bench.running import python_program, run_to_end

NAME = "idle-agents"
_ROWS = (("a message", "µs", 1.3), ("an idle second", "ms", 2))


async def run(settings: Settings) -> list[Row]:
    """Run the program with both numbers of agents."""
    busy, seconds, cycles = settings.pick((1, 0.1, 1), (200, 30, 3), (200, 30, 7))
    many = 100 * busy
    measures = {"many": partial(_measure, many, busy, seconds), "few": partial(_measure, busy, busy, seconds)}
    results = await round_robin(measures, cycles)
    return [
        row_of(
            NAME,
            f"CPU of {work} with {many:,} agents in memory",
            f"{many:,} / {busy:,} agents",
            [(large[index], small[index]) for large, small in zip(*results.values(), strict=True)],
            bar=bar,
            against=f"{busy:,} agents",
            unit=unit,
        )
        for index, (work, unit, bar) in enumerate(_ROWS)
    ]


async def _measure(agents: int, busy: int, seconds: float) -> list[float]:
    """Return one figure for each of `_ROWS`."""
    with scratch_folder() as folder:
        printed = await run_to_end(python_program("idle_agents", agents, busy, seconds), folder)
    return [float(figure) for figure in printed.split()]
