"""Capture stall: how long a snapshot blocks the event loop, compared with encoding the same state inline.

Measured: the longest gap between ticks of an otherwise idle task, from the epoch's start command to the report. A real
participant writes full snapshots of 0.5, 50 and 1000 MB of keyed state to disk. The result is the median over cycles.

Reference: encoding the same live objects with `msgspec`, agent by agent, on the loop. Any inline snapshot blocks for
at least this long; hashing, compression and writing are not counted.

The operating system also causes gaps. The results therefore include the longest gap without a snapshot, and the most
CPU time between two ticks, which other processes cannot inflate.

Bound: freezing the state takes 0.4 us per agent, or 0.8 ms for the 2,000 agents of 1 GB. The rest runs in time slices
of at least one unit of work: encoding up to 128 entries, or hashing and compressing 64 KiB (0.1 to 0.25 ms).
"""

from __future__ import annotations

import asyncio
import gc
import time
from typing import TYPE_CHECKING

import msgspec

from protocol.storage import open_store
from simulations.processes.bench.local import CLUSTER
from simulations.processes.bench.measure import Row, Settings, longest_gaps, median, row_of, scratch_folder
from simulations.processes.bench.pages import AGENT_BYTES, Notebook, make_pages
from simulations.processes.bench.solo import SoloParticipant

if TYPE_CHECKING:
    from pathlib import Path

    from simulations.processes.bench.pages import Page

NAME = "capture-stall"
_encode = msgspec.msgpack.Encoder().encode


async def run(settings: Settings) -> list[Row]:
    """Measure all sizes."""
    sizes = settings.pick([(1, 2)], [(1, 25), (100, 7), (2000, 1)], [(1, 60), (100, 15), (2000, 5)])
    bars = {1: None, 100: 0.02, 2000: 0.005}
    rows: list[Row] = []
    for agents, cycles in sizes:
        with scratch_folder() as folder:
            rows += await _case(folder, agents, cycles, bars[agents])
    return rows


async def _case(folder: Path, agents: int, cycles: int, bar: float | None) -> list[Row]:
    contents = [make_pages(seed) for seed in range(agents)]
    books = [Notebook(f"n{number}", pages) for number, pages in enumerate(contents)]
    state = [dict(enumerate(pages)) for pages in contents]
    # Keep the benchmark's own objects out of the garbage collector's work.
    gc.collect()
    gc.freeze()
    gaps: list[tuple[float, float]] = []
    cpu_gaps: list[tuple[float, float]] = []
    totals: list[tuple[float, float]] = []
    idle: list[float] = []
    store = open_store(str(folder), CLUSTER)
    async with SoloParticipant(books, store) as solo:
        warm_up = agents < 1000  # a cycle that does not count takes too long at 1 GB
        for cycle in range(cycles + warm_up):
            report = solo.control.start_epoch()
            began = time.perf_counter()
            gap, work = await longest_gaps(report)
            took = time.perf_counter() - began
            await report
            solo.control.abort()
            await asyncio.sleep(0.01)
            inline, inline_work = _inline(state)
            quiet, _ = await longest_gaps(asyncio.ensure_future(asyncio.sleep(min(took, 1.0))))
            if cycle >= warm_up:
                gaps.append((gap, inline))
                cpu_gaps.append((work, inline_work))
                totals.append((took, inline))
                idle.append(quiet)
    size = agents * AGENT_BYTES / 1e6
    case = f"{size:g} MB"
    return [
        row_of(
            NAME,
            case,
            "longest gap of the loop / encoding inline",
            gaps,
            bar=bar,
            unit="s",
            notes=f"gap {1000 * median([gap for gap, _ in gaps]):.2f} ms (without a cut {1000 * median(idle):.2f}), "
            f"inline {1000 * median([inline for _, inline in gaps]):.2f} ms",
        ),
        row_of(NAME, case, "longest work between two ticks / encoding inline", cpu_gaps, bar=bar, unit="CPU-s"),
        row_of(NAME, case, "cut to report, everything durable / encoding inline", totals, unit="s"),
    ]


def _inline(state: list[dict[int, Page]]) -> tuple[float, float]:
    """Return the wall and CPU seconds of inline encoding. Wall time would flatter CPU ratios on a busy machine."""
    began = time.perf_counter()
    cpu_start = time.thread_time()
    encoded = [_encode(pages) for pages in state]
    took = time.perf_counter() - began, time.thread_time() - cpu_start
    assert len(encoded) == len(state)
    return took
