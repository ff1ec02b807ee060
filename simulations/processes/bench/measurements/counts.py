"""Counts: the modules that a start loads, and the function calls of a message, a call and a step.

Measured: Cleancut's own modules, dataclasses and Python function calls, in a program that runs in one folder. A module
adds about 0.3 ms to a start. A dataclass adds about 0.6 ms, because Python compiles its methods at each start.

Reference: none, since the counts do not depend on the machine's speed. Compare them before and after a change.
The JSON has the exact figures.

Bound: none.
"""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from simulations.processes.bench.measure import Row, Settings, row_alone
from simulations.processes.bench.running import python_program, run_to_end

NAME = "counts"


async def run(_settings: Settings) -> list[Row]:
    """Count in a new process, which has not loaded the modules of this command."""
    with TemporaryDirectory() as folder:
        counts = json.loads(await run_to_end(python_program("call_counts"), Path(folder)))
    rows = [row_alone(NAME, "a start", unit, [count]) for unit, count in counts["loaded"].items()]
    return rows + [row_alone(NAME, case, "function calls", [count]) for case, count in counts["calls"].items()]
