"""How epoch encoding shares the event loop with other work."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

from participant.runtime.persistence.epochs.writer import EpochWriter
from protocol.limits import CAPTURE_SLICE_NS, TURN_SLICE_NS

MS = 1_000_000
STEP_NS = 100_000


async def encode(work_ns, *, other_work_ns):
    """Return the elapsed time and the longest slice, on a loop that has other work in every iteration."""
    now = 0

    def steps():
        nonlocal now
        for _ in range(work_ns // STEP_NS):
            now += STEP_NS
            yield

    unused = ("cut_clock", "cluster", "participant", "store", "tasks", "listener", "new_scratch", "wall_seconds")
    writer = EpochWriter(hosts=[], clock=SimpleNamespace(stopwatch=lambda: now), **dict.fromkeys(unused, Mock()))
    encoding = asyncio.create_task(writer.in_slices(steps()))
    while not encoding.done():
        now += other_work_ns
        await asyncio.sleep(0)
    await encoding
    return now, writer.statistics()["capture_slice_ns_max"]


async def test_an_overloaded_loop_does_not_starve_an_epoch():
    elapsed, _ = await encode(200 * MS, other_work_ns=100 * MS)
    assert elapsed < 2_000 * MS


async def test_slices_stay_short_beside_ordinary_turns():
    _, longest = await encode(20 * MS, other_work_ns=TURN_SLICE_NS)
    assert longest == CAPTURE_SLICE_NS


async def test_a_long_stall_does_not_cause_another():
    _, longest = await encode(300 * MS, other_work_ns=10_000 * MS)
    assert longest <= 100 * MS
