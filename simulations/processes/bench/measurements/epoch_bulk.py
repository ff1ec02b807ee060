"""Large epoch: a full epoch of many agents of 500 KB, compared with the fastest way to make the same bytes durable.

Measured: the time from the start command to the report, when packs and local snapshot are durable, in a real
participant with an empty store. The event loop keeps running: capture uses 0.5 ms slices, and threads write the packs.

Reference: encode each agent's state with `msgspec`, feed it to a `PackBuilder` in 64 KiB pieces (checksum, zstd), and
write and fsync each pack to its own file, without interruption.

Bound: capture also visits each key and keeps the index that lets the next epoch reuse unchanged data: about 0.2 us per
key, on top of 1 us for packing. Background writes win time back when the disk, rather than the CPU, is the bottleneck.
"""

from __future__ import annotations

import gc
import os
import time
from typing import TYPE_CHECKING

import msgspec

from protocol.epochs.packs import PackBuilder
from protocol.limits import KIB
from protocol.storage import open_store
from simulations.processes.bench.local import CLUSTER
from simulations.processes.bench.measure import Row, Settings, interleave, median, row_of, scratch_folder
from simulations.processes.bench.pages import AGENT_BYTES, Notebook, make_pages
from simulations.processes.bench.solo import SoloParticipant

if TYPE_CHECKING:
    from pathlib import Path

    from protocol.ports import ObjectStore
    from simulations.processes.bench.pages import Page

NAME = "epoch-bulk"
_PIECE_BYTES = 64 * KIB
_encode = msgspec.msgpack.Encoder().encode


async def run(settings: Settings) -> list[Row]:
    """Measure full epochs and the reference alternately."""
    count = settings.pick(2, 60, 1000)
    cycles = settings.pick(1, 7, 9)
    contents = [make_pages(seed) for seed in range(count)]
    books = [Notebook(f"n{number}", pages) for number, pages in enumerate(contents)]
    state = [{page.number: page for page in pages} for pages in contents]
    # Keep the benchmark's own objects out of the garbage collector's work.
    gc.collect()
    gc.freeze()
    try:
        with scratch_folder() as folder:
            (folder / "bare").mkdir()
            store = open_store(str(folder), CLUSTER)
            async with SoloParticipant(books, store) as solo:

                async def measured() -> tuple[float, float]:
                    return await _epoch(solo, store)

                async def reference() -> tuple[float, float]:
                    return _bare(folder / "bare", state)

                both = await interleave(measured, reference, cycles)
    finally:
        gc.unfreeze()
    samples = [(epoch[0], bare[0]) for epoch, bare in both]
    epoch_ms = 1000 * median([took for took, _ in samples])
    bare_ms = 1000 * median([bare for _, bare in samples])
    notes = f"{epoch_ms:.0f} ms, bare {bare_ms:.0f}"
    case = f"{count} x {AGENT_BYTES // 1000} KB, full"
    metric = "order to report / (encode, pack, fsync)"
    work = [(epoch[1], bare[1]) for epoch, bare in both]
    return [
        row_of(NAME, case, metric, samples, bar=1.3, unit="s", notes=notes),
        row_of(NAME, case, "CPU time of the same, threads included", work, unit="CPU-s"),
    ]


async def _epoch(solo: SoloParticipant, store: ObjectStore) -> tuple[float, float]:
    """Seconds and CPU seconds of a full epoch, which is aborted and deleted afterwards."""
    began = time.perf_counter()
    cpu_start = time.process_time()
    await solo.control.start_epoch()
    took = time.perf_counter() - began
    work = time.process_time() - cpu_start
    solo.control.abort()
    # Otherwise the next epoch would find its objects there, and only compare them.
    for prefix in ("packs/", "snapshots/"):
        for key in list(store.list(prefix)):
            store.delete(key)
    return took, work


def _bare(folder: Path, state: list[dict[int, Page]]) -> tuple[float, float]:
    """Seconds and CPU seconds of the reference."""
    began = time.perf_counter()
    cpu_start = time.process_time()
    builder = PackBuilder()
    files = 0
    for pages in state:
        data = _encode(pages)
        for start in range(0, len(data), _PIECE_BYTES):
            builder.add(data[start : start + _PIECE_BYTES])
        if builder.full:
            _durable(folder / f"pack-{files}", builder)
            files += 1
            builder = PackBuilder()
    _durable(folder / f"pack-{files}", builder)
    took = time.perf_counter() - began
    work = time.process_time() - cpu_start
    for path in folder.iterdir():
        path.unlink()
    return took, work


def _durable(path: Path, builder: PackBuilder) -> None:
    data, _, _ = builder.finish()
    with path.open("wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())
