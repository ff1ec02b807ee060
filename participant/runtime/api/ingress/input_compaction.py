"""Deletes old input in the background, so that the input log stays within its size limit.

Restoring an epoch needs the input that came after it. The fuller the log is, the fewer epochs keep theirs:
    * Above 3/8 of the limit, the oldest retained epochs lose it, and savepoints raise an alert.
    * Above half of it, only the newest `MARKS_KEPT_TIGHT` epochs keep it.
    * When new input is refused, only the newest epoch does.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from participant.logs.inputs import MARKS_KEPT, MARKS_KEPT_TIGHT
from protocol.control.alerts import SAVEPOINT_INPUT, Alert
from protocol.limits import MIB

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.runtime.api.ingress.input_receipts import Receipts
    from participant.runtime.api.ingress.input_records import InputRecords

log = logging.getLogger("cleancut.participant.inputs")

LONG_BYTES: Final = 1 << 20
"""Above this log size, a summary of the index is saved so that startup need not read the whole log."""
_COMPACTION_INTERVAL_BYTES: Final = 16 * MIB
"""The most new input between two compactions."""
_SAVEPOINT_ALERT_SHARE: Final = 3 / 8
"""Savepoints lose their input when the log is half full. The alert comes early enough for an operator to act."""


class Compactor:
    """Runs one compaction of an input log at a time. With `relays`, it spares input that is still to be relayed."""

    def __init__(self, records: InputRecords, receipts: Receipts, *, relays: bool) -> None:
        self._records = records
        self._log = records.log
        self._receipts = receipts
        self._relays = relays
        self._due_at = 0
        """When this process has appended so many bytes, it looks for input to drop."""
        self._task: asyncio.Task[None] | None = None
        self._closed = False

    def start_if_due(self) -> None:
        """Start a compaction if enough input has come since the last one, or the log is half full."""
        if self._log.appended_bytes >= self._due_at or self._log.extent.size > self._records.bytes_max // 2:
            self.start()

    def start(self, *, full: bool = False) -> None:
        """Start a compaction unless one is running. `full`: input has been refused for lack of room."""
        if self._task is None and not self._closed:
            work = self._compact(full=full)
            self._task = asyncio.get_running_loop().create_task(work, name="delete old input")
            self._task.add_done_callback(self._ended)

    def stop(self) -> None:
        """Start no more compactions."""
        self._closed = True

    async def wait(self) -> None:
        """Wait for the running compaction, if any."""
        if self._task is not None:
            await asyncio.wait({self._task})

    def alerts(self) -> Iterator[Alert]:
        """Report the savepoints whose later input is about to be deleted, or has been."""
        first = self._log.extent.first
        # Records that neither a savepoint nor a recent epoch needs are deleted first, so they do not count.
        needed_records = self._log.next - max(first, self._records.index.deletable(first=first))
        needed_bytes = self._log.extent.size * needed_records // max(1, self._records.count)
        details = []
        for mark in reversed(self._records.index.savepoint_marks()):
            if mark.position + 1 < first:
                details.append(f"epoch {mark.epoch} has lost its later input")
            elif needed_bytes > self._records.bytes_max * _SAVEPOINT_ALERT_SHARE:
                details.append(f"epoch {mark.epoch} will soon lose its later input")
        if details:
            yield Alert(kind=SAVEPOINT_INPUT, count=len(details), detail="; ".join(details))

    async def _compact(self, *, full: bool) -> None:
        grown = self._log.appended_bytes >= self._due_at
        await self._receipts.drop_recovered()
        await self._delete(full=full)
        if grown and self._log.extent.size > LONG_BYTES:
            # Input retained for old epochs must not cost memory or startup time.
            self._records.index.forget_old_tokens(self._records.index.deletable())
            await self._records.save_summary()

    async def _delete(self, *, full: bool) -> None:
        self._due_at = self._log.appended_bytes + min(_COMPACTION_INTERVAL_BYTES, self._records.bytes_max // 32)
        tight = self._log.extent.size > self._records.bytes_max // 2
        keep = MARKS_KEPT_TIGHT if tight else MARKS_KEPT
        if full:
            keep = 1
        first = self._log.extent.first
        # New input is more important than input for a restore to an old savepoint.
        before = self._records.index.deletable(keep=keep, first=None if full or tight else first)
        retained = self._records.index.retained_from(first)
        if retained is not None and retained < before and not (tight or full):
            # Drop the input of old epochs early, so that recent epochs and savepoints can keep theirs.
            crowded = self._log.extent.size > self._records.bytes_max * 3 // 8
            before = max(retained, first + (before - first) // 3) if crowded else retained
            if before > retained:
                log.warning(
                    "%s is filling up: deleting the logged input of the oldest retained epochs", self._log.where
                )
        if self._relays:
            passed = self._records.index.passed
            before = first if passed.waiting and not tight else min(before, passed.position + 1)
        if before <= first:
            return
        if before > self._records.index.deletable(keep=keep, first=first):
            log.warning("%s is filling up: input after savepoints is not kept any more", self._log.where)
        # Make the receipts durable again before deleting their records, or a crash would lose them.
        await self._receipts.carry_over(before)
        await self._log.drop(before)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            log.warning("%s: could not delete old input: %s", self._log.where, error)
