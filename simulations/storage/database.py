"""Logs in a database, as `participant.runtime.postgres` keeps them: each commit checks its writer, and is whole or not there.

They outlive their hosts. `simulations.cluster.fleet` has the outages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from participant.logs.parts import Extent, PartName
from participant.logs.segment import Batch, CorruptLog, array_header
from simulations.storage.local_disk import FolderOfLife, LocalDisk

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from participant.logs.parts import Life, Run
    from participant.runtime.disk.log_files import LogFiles


class DatabaseLog(LocalDisk):
    """The rows of one participant."""

    def __init__(self, *arguments: Any) -> None:  # noqa: ANN401 - those of `LocalDisk`
        super().__init__(*arguments)
        self.rows: dict[PartName, list[Run]] = {part: [] for part in PartName}

    def stops_with_its_process(self) -> bool:
        """It is on another machine."""
        return False

    def read(self) -> LogFiles:
        """See `LocalDisk`."""
        found = DatabaseOfLife(self).home
        found.open()
        return cast("LogFiles", found)


class DatabaseOfLife(FolderOfLife):
    """One process's connection, in place of `DatabaseFolder`."""

    in_database = True

    def __init__(self, disk: LocalDisk) -> None:
        super().__init__(disk)
        self.home = Rows(self, cast("DatabaseLog", disk).rows)

    @property
    def entered(self) -> int:
        """See `DatabaseFolder`."""
        return 0 if self.disk.owner is None else self.disk.owner.incarnation

    def replace(self, name: str, data: bytes) -> None:
        """See `DatabaseFolder`."""
        if self._life is not None:
            self.check()
        super().replace(name, data)

    def set_aside(self, part: str, *, without: str) -> None:
        """See `DatabaseFolder`."""
        if self._life is not None:
            self.check()
        super().set_aside(part, without=without)

    def take_over(self, life: Life) -> None:
        """A process that has lost the log never gets it back."""
        if self._life is not None:
            self.check()
        super().take_over(life)


class Rows:
    """A `participant.logs.parts.LogHome`."""

    def __init__(self, folder: DatabaseOfLife, rows: dict[PartName, list[Run]]) -> None:
        self.where = f"database#{folder.disk.participant}"
        self._folder = folder
        self._rows = rows
        self._extents = dict.fromkeys(PartName, Extent())
        self._begun = False

    def open(self) -> None:
        """See `LogHome`."""
        for part in () if self._begun else PartName:
            self._count(part)

    def _count(self, part: PartName) -> None:
        if rows := self._rows[part]:
            size = sum(len(row.data) for row in rows)
            self._extents[part] = Extent(rows[0].first, _end(rows[-1]), size)

    def begin(self, life: Life) -> None:
        """See `LogHome`."""
        self._folder.take_over(life)
        self.open()
        self._begun = True

    def extent(self, part: PartName) -> Extent:
        """See `LogHome`."""
        return self._extents[part]

    def read(self, part: PartName, after: int) -> Iterator[Batch]:
        """See `LogHome`."""
        end = self._extents[part].next
        rows = [row for row in self._rows[part] if after + 1 < _end(row) <= end]
        if end <= after or (after + 1 < end and (not rows or rows[0].first > after + 1)):
            raise CorruptLog(self.where, 0, f"its {part} lack record {after + 1}")
        for row in rows:
            yield Batch(row.first, row.records_count, 0, memoryview(array_header(row.records_count) + row.data))

    def write(self, runs: Mapping[PartName, Run], *, sync: bool) -> None:
        """See `LogHome`."""
        del sync
        self._folder.check()
        for part, run in runs.items():
            if run.anew:
                self._rows[part].clear()
            self._rows[part].append(run)
            old = Extent(run.first) if run.anew else self._extents[part]
            self._extents[part] = Extent(old.first, _end(run), old.size + len(run.data))

    def drop(self, part: PartName, before: int) -> None:
        """See `LogHome`. The newest row stays."""
        self._folder.check()
        rows = self._rows[part]
        rows[:-1] = [row for row in rows[:-1] if _end(row) > before]
        self._count(part)

    def close(self) -> None:
        """See `LogHome`."""


def _end(row: Run) -> int:
    return row.first + row.records_count
