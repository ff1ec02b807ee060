"""Idle epoch: the bytes and files of an epoch in which nothing has changed.

Measured: the files that an epoch adds to a store on disk. Four participants in this process have 10 MB of state.

Reference: 1 kB, and one file.

Bound: an epoch needs its manifest. The participants report their earlier local snapshots again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.storage import open_store
from simulations.processes.bench.local import CLUSTER, LocalParticipants
from simulations.processes.bench.measure import Row, Settings, row_of, scratch_folder
from simulations.processes.bench.pages import Notebook, make_pages

if TYPE_CHECKING:
    from pathlib import Path

NAME = "idle-epoch"
PARTICIPANTS = 4


async def run(settings: Settings) -> list[Row]:
    """Take one full epoch, and count what each later one adds."""
    books = [Notebook(f"n{seed}", make_pages(seed)) for seed in range(settings.pick(4, 20, 20))]
    groups = [books[number::PARTICIPANTS] for number in range(PARTICIPANTS)]
    added: list[list[int]] = []
    with scratch_folder() as folder:
        async with LocalParticipants(groups, store=open_store(str(folder), CLUSTER)) as cluster:
            for participant in cluster.participants:
                await participant.wait_idle()
            await cluster.coordinator.epoch()
            for _ in range(settings.pick(1, 7, 25)):
                before = _sizes(folder)
                await cluster.coordinator.epoch()
                added.append([size for path, size in _sizes(folder).items() if path not in before])
    case = f"{PARTICIPANTS} participants, nothing changed"
    return [
        row_of(NAME, case, "bytes / 1 kB", [(sum(sizes), 1000) for sizes in added], bar=1.0, unit="bytes"),
        row_of(NAME, case, "files / 1", [(len(sizes), 1) for sizes in added], bar=1.0, unit="files"),
    ]


def _sizes(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_size for path in folder.rglob("*") if path.is_file()}
