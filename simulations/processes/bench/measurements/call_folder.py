"""A call in one folder: without steps, and with ten steps on a slower disk.

Measured: ``participant.call`` in a program with ``folder=``. For the ten steps, 2 ms is added to every fsync.

References: a DBOS workflow on PostgreSQL, and a LangGraph graph on SQLite, both also called in-process.

Bound: one sync for the call, and one for each step.
"""

from __future__ import annotations

from functools import partial

from simulations.processes.bench.measure import Row, Settings, peer_comparison_rows, round_robin
from simulations.processes.bench.running import python_program
from simulations.processes.bench.systems import systems

NAME = "call-folder"


async def run(settings: Settings) -> list[Row]:
    """Start all systems, and measure them alternately."""
    peers = settings.peers
    rows = []
    seconds, cycles = settings.pick((0.0, 1), (0.6, 5), (3.0, 15))
    async with systems() as harness:
        cases = [("a call in one folder", 0, 0, 0.25)]
        if await harness.control_syncs():
            cases.append(("a call with ten steps, each sync 2 ms slower", 10, 2, 0.7))
        callers = {"Cleancut": await harness.start(python_program("counter", "counter", "folder", "turn"))}
        if "DBOS" in peers:
            callers["DBOS"] = await harness.start(await harness.dbos_command(peers["DBOS"]))
        if "LangGraph" in peers:
            callers["LangGraph"] = await harness.start(
                python_program("langgraph_counter", python=peers["LangGraph"].python)
            )
        for case, steps, sync_ms, bar in cases:
            measures = {
                name: partial(harness.median_ms, caller, seconds, steps=steps, sync_ms=sync_ms)
                for name, caller in callers.items()
            }
            await round_robin(measures, 1)
            rows += peer_comparison_rows(
                NAME, case, "ms", await round_robin(measures, cycles), peers, bars={"DBOS": bar}
            )
    return rows
