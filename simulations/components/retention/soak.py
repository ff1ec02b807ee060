"""Soak test of real processes at ten epochs a second. Requires Linux's /proc.

Memory, file descriptors, threads and disk usage must level off. The run is divided into `PARTS` equal periods.
"""

from __future__ import annotations

import json
import sqlite3
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from protocol.ids import cluster_name
from protocol.offline.verify import committed_epochs, verify_epoch
from protocol.storage import open_store
from simulations.processes.demo import children
from simulations.processes.demo.cluster import LocalCluster

if TYPE_CHECKING:
    from collections.abc import Callable

PARTS: Final = 5
SAMPLES: Final = 24
"""Samples per period. Most metrics follow a sawtooth, so periods are compared by their peaks."""
_NAMES: Final = ("left", "right")
_GROWTH_MAX: Final = 1.25
"""Allowed growth from the third period to the last. Bounded lists fill in the first two; a linear leak adds 67%."""


async def soak(folder: Path, seconds: float, report: Callable[[str], None]) -> list[str]:
    """Run the soak test in an empty folder, and return the problems found."""
    cluster = LocalCluster(folder, name="soak")
    peaks = []
    cluster.prepare({"interval_ms": 100, "pause_ms": 0, "durability": "turn"})
    try:
        await cluster.start_coordinators()
        await cluster.wait_leader()
        # An hourly epoch would keep all steps after it, for longer than the run.
        await cluster.call("PUT", "/v1/policy", {"keep_hourly": 0, "keep_daily": 0})
        for me, other in (_NAMES, _NAMES[::-1]):
            command = [sys.executable, "-m", "simulations.components.retention.soak_program", str(folder), me, other]
            cluster.participants[me] = await children.start(me, command, log=folder / "logs" / f"{me}.log")
        for part in range(1, PARTS + 1):
            samples = []
            for _ in range(SAMPLES):
                await cluster.work_for(seconds / PARTS / SAMPLES)
                samples.append(await _sample(cluster))
            peaks.append({name: max(sample[name] for sample in samples) for name in samples[0]})
            epochs = (await cluster.call("GET", "/v1/status"))["epochs"]
            figures = ", ".join(f"{name} {count:,}" for name, count in peaks[-1].items())
            report(
                f"{part * seconds / PARTS:.0f} s: committed {epochs['committed']:,}, "
                f"aborted {epochs['aborted']}, {figures}"
            )
    finally:
        await cluster.stop()
    grown = [name for name, last in peaks[-1].items() if last > _GROWTH_MAX * max(peak[name] for peak in peaks[:3])]
    store = open_store(cluster.store, cluster_name(cluster.name))
    damaged = [epoch for epoch in committed_epochs(store) if not verify_epoch(store, epoch, cluster.keys).ok]
    return [*(f"not flat: {name}" for name in grown), *(f"epoch {epoch} is damaged" for epoch in damaged)]


async def _sample(cluster: LocalCluster) -> dict[str, int]:
    metrics = {"steps": 0, "tokens": 0}
    for name, child in cluster.participants.items():
        await child.write_line("")
        metrics["steps"] += json.loads(await child.read_line())["effects"]
        with closing(sqlite3.connect(cluster.folder / f"{name}.jsonl.cleancut")) as index:
            if index.execute("SELECT 1 FROM sqlite_master WHERE name = 'cleancut_outputs'").fetchone():
                metrics["tokens"] += index.execute("SELECT count(*) FROM cleancut_outputs").fetchone()[0]
    coordinators = [coordinator.child for coordinator in cluster.coordinators if coordinator.child is not None]
    for role, processes in (("coordinator", coordinators), ("participant", list(cluster.participants.values()))):
        figures = zip(*(_process(process.pid) for process in processes), strict=True)
        metrics.update(zip((f"{role} MB", f"{role} descriptors", f"{role} threads"), map(max, figures), strict=True))
    for name, pattern in (("store", "store/**/*"), ("local", "local/**/*"), ("journal", "**/raft/*")):
        sizes = _sizes(cluster.folder, pattern)
        metrics |= {f"{name} files": len(sizes), f"{name} kB": sum(sizes) // 1000}
    return metrics


def _process(pid: int) -> tuple[int, int, int]:
    folder = Path(f"/proc/{pid}")
    status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    return int(status["VmRSS"].split()[0]) // 1000, len(list((folder / "fd").iterdir())), int(status["Threads"])


def _sizes(folder: Path, pattern: str) -> list[int]:
    sizes = []
    for path in folder.glob(pattern):
        with suppress(FileNotFoundError):  # deleted meanwhile
            sizes += [path.stat().st_size] if path.is_file() else []
    return sizes
