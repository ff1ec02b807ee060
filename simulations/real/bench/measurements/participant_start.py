"""Start of a participant: CPU time from the start of Python until it is a member.

Measured: a program with one agent, and a coordinator in a process of its own. All threads count. The watchdog is another
process, and does not.

References: the bar of 0.15 s; and, interleaved, a Python that has imported asyncio and msgspec.

Bound: that second reference, and 0.2 ms for each module that is found, read and run.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import msgspec

from simulations.real.bench.measure import Row, Settings, interleave, median, row_of, scratch_folder
from simulations.real.bench.peers.running import python_program, run_to_end
from simulations.real.demo.cluster import LocalCluster

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

NAME = "participant-start"
BAR_SECONDS = 0.15
_BARE = "import asyncio, msgspec, time; print(time.process_time())"


class Entered(msgspec.Struct):
    """What a process has needed to become a member."""

    cpu: float
    modules: list[str]


async def run(settings: Settings) -> list[Row]:
    """Measure with either durability."""
    rows: list[Row] = []
    for durability in settings.pick(["epoch"], ["epoch", "turn"], ["epoch", "turn"]):
        rows += await _case(durability, settings.pick(1, 5, 25))
    return rows


async def _case(durability: str, cycles: int) -> list[Row]:
    async def ours() -> float:
        return (await enter(folder, durability)).cpu

    async def bare() -> float:
        return float(await run_to_end([sys.executable, "-c", _BARE], folder))

    async with cluster_folder(durability) as folder:
        samples = await interleave(ours, bare, cycles)
    case, notes = f"durability {durability}", "{:.3f} s, bare {:.3f}".format(*map(median, zip(*samples, strict=True)))
    to_bar = [(cpu, BAR_SECONDS) for cpu, _ in samples]
    return [
        row_of(NAME, case, "CPU / Python with asyncio and msgspec", samples, unit="CPU-s", notes=notes),
        row_of(NAME, case, f"CPU / {BAR_SECONDS} s", to_bar, bar=1.0, unit="CPU-s"),
    ]


@asynccontextmanager
async def cluster_folder(durability: str) -> AsyncIterator[Path]:
    """The folder of a cluster whose one coordinator runs."""
    with scratch_folder() as folder:
        cluster = LocalCluster(folder, name="bench", coordinator_count=1)
        await asyncio.to_thread(cluster.prepare, {"kind": "manual", "pause_ms": 0, "durability": durability})
        try:
            await cluster.start_coordinators()
            yield folder
        finally:
            await cluster.stop()


async def enter(folder: Path, durability: str) -> Entered:
    """Run the program once, with this ``folder=``."""
    with scratch_folder() as working:
        printed = await run_to_end([*python_program("enter"), folder, durability], working)
    return msgspec.json.decode(printed, type=Entered)
