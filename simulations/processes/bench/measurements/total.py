"""Total: one quantity over 100,000 sleeping agents.

Measured: `Client.total` inside a program with ``folder=``, with the epoch that it takes. The agents are those of
``find``. Each has a timer, which a total must read, because a timer may carry money.

Reference: for CPU, the search that returns the same field of every agent, and the search of ``find``, which returns one
agent in a hundred. For memory, the total over 10,000.

Bound: decoding each agent's record, field and timers once, and the memory of one batch.
"""

from __future__ import annotations

from simulations.processes.bench.measure import Row, Settings, row_of, scratch_folder
from simulations.processes.bench.measurements import find
from simulations.processes.bench.running import python_program, run_to_end

NAME = "total"


async def run(settings: Settings) -> list[Row]:
    """Fill two folders. In each cycle, add up both and search the larger one."""
    count, cycles = settings.pick((20, 1), (100_000, 3), (100_000, 7))
    fewer = count // 10
    against_all = []
    against_few = []
    memory = []
    with scratch_folder() as large, scratch_folder() as small:
        await run_to_end(python_program(find.NAME, "fill", count), large)
        await run_to_end(python_program(find.NAME, "fill", fewer), small)
        for _ in range(cycles):
            total = await find.measure("total", large, count)
            against_all.append((total.cpu, (await find.measure("add-up", large, count)).cpu))
            against_few.append((total.cpu, (await find.measure("find", large, count)).cpu))
            memory.append((total.extra_mb, (await find.measure("total", small, fewer)).extra_mb))
    over = f"a total over {count:,} sleepers"
    return [
        row_of(NAME, f"CPU of {over}", "total / search", against_all, bar=1.3, against="one field of all", unit="s"),
        row_of(NAME, "the same CPU", "total / search", against_few, bar=1.3, against="one match in 100", unit="s"),
        row_of(NAME, f"extra memory of {over}", "all / a tenth", memory, bar=1.5, against=f"{fewer:,}", unit="MB"),
    ]
