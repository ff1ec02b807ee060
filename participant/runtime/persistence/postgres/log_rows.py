"""Stores a log's records in PostgreSQL: one row per group commit and log part (inputs, turns or effects)."""

from __future__ import annotations

import zlib
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.logs.compression import decompressed, stored_run
from participant.logs.encryption import decrypted, encrypted
from participant.logs.parts import Extent, PartName, RecordRun, WriterId
from participant.logs.segment import Batch, CorruptLog, array_header
from protocol.limits import MIB

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from participant.logs.erasure import InputEraser
    from participant.runtime.persistence.postgres.database import Database

PAGE_ROWS: Final = 2_000
"""Rows read or deleted per statement. Commits wait meanwhile."""
_PAGE_BYTES: Final = 8 * MIB

_EXTENTS: Final = """
SELECT part, min(first), max(last) + 1, sum(octet_length(data)) FROM cleancut_records WHERE log = %(log)s GROUP BY part
UNION ALL SELECT 2::smallint, steps + 1, steps + 1, 0 FROM cleancut_logs WHERE log = %(log)s AND steps > 0 ORDER BY 3"""
_PAGE: Final = """
SELECT first, last, checksum, data FROM (
  SELECT *, sum(octet_length(data)) OVER (ORDER BY last) - octet_length(data) AS ahead FROM (
    SELECT * FROM cleancut_records WHERE log = %(log)s AND part = %(part)s AND last > %(after)s \
ORDER BY last LIMIT %(rows)s
  ) AS page
) AS sized WHERE ahead < %(bytes)s ORDER BY last"""
_OLDEST: Final = """
SELECT max(last), sum(octet_length(data)) FROM (
  SELECT last, data FROM cleancut_records
  WHERE log = %(log)s AND part = %(part)s AND last >= %(first)s AND last < %(before)s ORDER BY last LIMIT %(rows)s
) AS page"""
_DELETE: Final = "DELETE FROM cleancut_records WHERE EXISTS (SELECT FROM allowed) AND log = %(log)s AND part = {part}"
_INSERT: Final = """
INSERT INTO cleancut_records (log, part, first, last, commit, checksum, data)
SELECT log, {part}, %(first{part})s, %(last{part})s, commits, %(checksum{part})s, %(data{part})b FROM allowed"""


class LogRows:
    """`LogBackend` in a database."""

    def __init__(self, database: Database, take_over: Callable[[WriterId], None]) -> None:
        self._take_over = take_over
        self._database = database
        self.where = database.where
        self._extents = dict.fromkeys(PartName, Extent())
        self._begun = False
        self.carry_steps: Callable[[RecordRun, Callable[..., Any]], None] | None = None
        """Set by the PostgreSQL effect ledger. Receives the step records, which are then not stored as log rows, and a
        function that commits its changes atomically with the other records."""

    def open(self) -> None:
        with self._database.lock:
            if not self._begun:
                extents = {part: Extent(*numbers) for part, *numbers in self._database.run(_EXTENTS)}
                self._extents = {part: extents.get(part, Extent()) for part in PartName}

    def begin(self, writer_id: WriterId) -> None:
        with self._database.lock:
            self._take_over(writer_id)
            self.open()
            self._begun = True

    def extent(self, part: PartName) -> Extent:
        return self._extents[part]

    def read(self, part: PartName, after: int) -> Iterator[Batch]:
        end = self._extents[part].next
        if end <= after:
            reason = f"the log's {part} end with record {end - 1}; an epoch was taken after record {after}"
            raise CorruptLog(self.where, 0, reason)
        while after + 1 < end:
            rows = self._database.run(_PAGE, part=int(part), after=after, rows=PAGE_ROWS, bytes=_PAGE_BYTES)
            if not rows:
                raise CorruptLog(self.where, 0, f"the log's {part} from record {after + 1} on are missing")
            for first, last, checksum, data in rows:
                if first > after + 1:
                    raise CorruptLog(
                        self.where,
                        0,
                        f"the log's {part} continue with record {first}, so record {after + 1} is missing",
                    )
                if first >= end:
                    return  # written after this read began
                if zlib.crc32(data) != checksum:
                    raise CorruptLog(self.where, 0, f"checksum mismatch in the log's {part} from record {first}")
                count = last - first + 1
                after = last
                yield Batch(
                    first, count, 0, memoryview(array_header(count) + decompressed(decrypted(data, self.where)))
                )

    def write(self, runs: Mapping[PartName, RecordRun], *, sync: bool) -> None:
        """See `LogBackend.write`. What outlives this process is in the database, so each write is durable."""
        del sync
        if not runs:
            return
        changes: list[str] = []
        values: dict[str, Any] = {}
        steps = None if self.carry_steps is None else runs.get(PartName.EFFECTS)
        key = self._database.key
        runs = {
            part: run._replace(data=encrypted(stored_run(part, run), key))
            for part, run in runs.items()
            if run is not steps
        }
        for part, run in runs.items():
            changes += [
                template.format(part=int(part)) for template in ((_DELETE, _INSERT) if run.resets else (_INSERT,))
            ]
            last = run.first + run.records_count - 1
            row = {"first": run.first, "last": last, "checksum": zlib.crc32(run.data), "data": run.data}
            values |= {f"{column}{int(part)}": value for column, value in row.items()}
        with self._database.lock:
            if self.carry_steps is None or steps is None:
                self._database.commit(*changes, **values)
            else:
                end = steps.first + steps.records_count
                self.carry_steps(steps, partial(self._database.commit, *changes, steps=end - 1, **values))
                self._extents[PartName.EFFECTS] = Extent(end, end)
            for part, run in runs.items():
                old = Extent(run.first) if run.resets else self._extents[part]
                self._extents[part] = Extent(old.first, run.first + run.records_count, old.size + len(run.data))

    def drop(self, part: PartName, before: int) -> None:
        """See `LogBackend.drop`. A part's newest row is kept, because it determines the next record number."""
        self._database.check()
        while self._drop_some(part, before):
            pass

    def _drop_some(self, part: PartName, before: int) -> bool:
        with self._database.lock:
            old = self._extents[part]
            before = min(before, old.next - 1)
            last, size = self._database.run(_OLDEST, part=int(part), first=old.first, before=before, rows=PAGE_ROWS)[0]
            if last is None:
                return False
            delete = _DELETE.format(part=int(part)) + " AND last BETWEEN %(first)s AND %(last)s"
            # Include the preceding row, which may be an empty one that a migration left to preserve the numbering.
            self._database.commit(delete, first=old.first - 1, last=last)
            self._extents[part] = Extent(last + 1, old.next, old.size - size)
            return True

    def seal(self) -> None:
        """See `ErasableLog.seal`. Rows can always be replaced."""

    def erase_inputs(self, eraser: InputEraser) -> None:
        """See `ErasableLog.erase_inputs`."""
        from participant.runtime.persistence.postgres.erasure import REPLACE_INPUTS, edited_inputs

        for values, saved in edited_inputs(self._database, eraser):
            with self._database.lock:
                extent = self._extents[PartName.INPUTS]
                if values["last"] >= extent.first:  # it may have been dropped meanwhile
                    self._database.commit(REPLACE_INPUTS, **values)
                    self._extents[PartName.INPUTS] = Extent(extent.first, extent.next, extent.size - saved)

    def purge(self, turns_before: int) -> None:
        """See `ErasableLog.purge`."""
        from participant.runtime.persistence.postgres.erasure import EMPTY_TURNS

        # Under the lock, so that the newest row, which `drop` keeps, is still the newest when it is emptied.
        with self._database.lock:
            self.drop(PartName.TURNS, turns_before)
            end = self._extents[PartName.TURNS].next
            if end <= turns_before:
                self._database.commit(EMPTY_TURNS, before=turns_before)
                self._extents[PartName.TURNS] = Extent(end, end)

    def close(self) -> None:
        """See `LogBackend.close`. The connection is closed with the `DatabaseFolder`, which uses it longer."""
