"""The oracles' view of a participant's log in the database. It reads the rows directly, bypassing the product's SQL."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from participant.logs.segment import Batch, CorruptLog, array_header
from simulations.world.storage.local_disk import LocalDisk
from simulations.world.storage.tables import LogTables

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.logs.parts import PartName
    from participant.runtime.persistence.disk.log_files import LogFiles


class DatabaseLog(LocalDisk):
    """One participant's log rows, with the interface of a local disk. They outlive the participant's processes."""

    def __init__(self, *arguments: Any) -> None:  # noqa: ANN401 - those of `LocalDisk`
        super().__init__(*arguments)
        self.rows = LogTables(files=self.metadata)

    def stops_with_its_process(self) -> bool:
        """Return False: the database runs on another machine, so it never loses power with a participant."""
        return False

    def read(self) -> LogFiles:
        """Return a reader of the current records."""
        return cast("LogFiles", _Records(self))


class _Records:
    def __init__(self, log: DatabaseLog) -> None:
        self._log = log

    def read(self, part: PartName, after: int) -> Iterator[Batch]:
        rows = self._log.rows.records.get(part, [])
        is_available = rows[0].first - 1 <= after <= rows[-1].last if rows else after == 0
        if not is_available:
            raise CorruptLog(self._log.participant, 0, f"its {part} lack record {after + 1}")
        for row in rows:
            if row.last > after:
                count = row.last - row.first + 1
                yield Batch(row.first, count, 0, memoryview(array_header(count) + row.data))
