"""Measures participants' logs by category, for ``cleancut store usage``. Their owners may be running."""

from __future__ import annotations

from collections import Counter
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from participant.logs.parts import PartName
from participant.logs.segment import ordinal_of
from participant.runtime.persistence.disk.folder import OWNER_NAME
from participant.runtime.persistence.disk.log_files import LogFiles
from participant.runtime.persistence.ledgers.archiver import ARCHIVE_FILE
from protocol.system.files import FolderFiles
from protocol.system.folder import LOG_NAME, WORKSPACES_NAME

if TYPE_CHECKING:
    from participant.runtime.offline.stored_rows import StoredRows

_CATEGORIES: Final = {PartName.INPUTS: "input", PartName.TURNS: "turns", PartName.EFFECTS: "steps"}
_RECORDS: Final = """
SELECT part, sum(pg_column_size(data)) FROM cleancut_records WHERE starts_with(log, %(log)s) GROUP BY part"""
_FILES: Final = """
SELECT split_part(name, '/', 1), sum(pg_column_size(data)) FROM cleancut_files WHERE starts_with(log, %(log)s)
GROUP BY 1"""
_STEPS: Final = """
SELECT coalesce(sum(pg_column_size(data)), 0) FROM cleancut_steps WHERE ledger IN (
  SELECT jsonb_object_keys(fences) FROM cleancut_ledgers WHERE cluster = split_part(%(log)s, '/', 1))"""


def measure_logs(logs: Path | StoredRows) -> dict[str, int]:
    """Return the stored bytes by category, for all participants of a ``local`` folder or a database."""
    sizes = Counter(dict.fromkeys((*_CATEGORIES.values(), "saved files", "log overhead"), 0))
    if not logs.is_dir():
        return sizes
    if isinstance(logs, Path):
        for folder in [logs] if (logs / OWNER_NAME).is_file() else logs.iterdir():
            sizes.update(_measure_folder(folder))
        return sizes
    for part, size in logs.run(_RECORDS):
        sizes[_CATEGORIES[part]] += size
    for name, size in logs.run(_FILES):
        sizes["saved files" if name == WORKSPACES_NAME else "log overhead"] += size
    sizes["steps"] += logs.run(_STEPS)[0][0]
    return sizes


def _measure_folder(folder: Path) -> Counter[str]:
    sizes = Counter[str]()
    segments = 0
    for path in filter(Path.is_file, folder.rglob("*")):
        with suppress(FileNotFoundError):  # its owner has just deleted it
            size = path.stat().st_size
            if path.parent == folder / WORKSPACES_NAME:
                sizes["saved files"] += size
            elif path.parent == folder / LOG_NAME and path.name.startswith(ARCHIVE_FILE):
                sizes["steps"] += size
            elif path.parent == folder / LOG_NAME and ordinal_of(path.name) is not None:
                segments += size
            else:
                sizes["log overhead"] += size
    if segments:
        sizes.update(_divide_segments(folder / LOG_NAME, segments))
    return sizes


def _divide_segments(folder: Path, stored: int) -> dict[str, int]:
    """Divide the size of a log's files among its three parts, without reading all of them."""
    with closing(LogFiles(FolderFiles(folder), None)) as log:
        log.open()
        inputs, turns, steps = (log.extent(part).size for part in PartName)
    # Extents count uncompressed bytes. Input is never compressed, and the other two are assumed to shrink equally.
    inputs = min(inputs, stored)
    ratio = min(1.0, (stored - inputs) / max(1, turns + steps))
    sizes = {"input": inputs, "turns": int(turns * ratio), "steps": int(steps * ratio)}
    return {**sizes, "log overhead": stored - sum(sizes.values())}
