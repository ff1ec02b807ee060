"""Syncs in a row: how many sequential fsyncs a call waits for.

Measured: the median latency of consecutive calls, with 100 ms added to each sync.

Reference: those 100 ms. The quotient is rounded to a whole number.

Bound: one sync before the reply, one before each step, and one before each message that leaves a process.
"""

from __future__ import annotations

from simulations.processes.bench.measure import Row, Settings, row_alone
from simulations.processes.bench.running import python_program
from simulations.processes.bench.systems import systems

NAME = "syncs"
STEPS = 10


async def run(settings: Settings) -> list[Row]:
    """Count in one folder, and in a cluster of three hosts."""
    sync_ms, seconds, cycles = settings.pick((5, 0.0, 1), (100, 0.5, 3), (200, 3.0, 7))
    rows: list[Row] = []
    async with systems() as harness:
        if not await harness.control_syncs():
            return rows
        alone = await harness.start(python_program("counter", "counter", "folder", "turn"))
        cluster = await harness.cluster({"durability": "turn"})
        *_, front = [
            await harness.start(python_program("counter", kind, cluster.folder, "turn"))
            for kind in ("counter", "middle", "front")
        ]
        for case, caller, steps, bar in (
            ("a call", alone, 0, 1),
            (f"a call with {STEPS} steps", alone, STEPS, STEPS + 1),
            ("a call through 3 processes", front, 0, 5),
        ):
            await harness.median_ms(caller, 0, steps=steps)
            times = [await harness.median_ms(caller, seconds, steps=steps, sync_ms=sync_ms) for _ in range(cycles)]
            rows.append(row_alone(NAME, case, "in a row", [round(ms / sync_ms) for ms in times], bar))
    return rows
