"""The records of the input log on disk, and the index of them in memory.

The index is rebuilt at each start. A long log has a *summary*, which is a saved index, so that only the records after
it must be read.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from participant.logs.input_summary import SUMMARY_NAME, decode_summary, encode_summary
from participant.logs.inputs import TOKENS_KEPT, InputIndex, LogRecord, encode_record, numbered

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.logs.parts import Extent
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.persistence.disk.log import LogPart

_LOG_BYTES_PER_RECEIPT: Final = 512
"""Old receipts must not fill a small log. Each takes about 50 bytes, and the log holds several copies."""


class InputRecords:
    """Keeps an `InputIndex` in step with its log, which may grow to `bytes_max`. The summary is in `folder`."""

    def __init__(self, folder: LocalFolder, log: LogPart, bytes_max: int) -> None:
        self._folder = folder
        self.log = log
        self.bytes_max = bytes_max
        self._receipts_kept = min(TOKENS_KEPT, bytes_max // _LOG_BYTES_PER_RECEIPT)
        self.index = InputIndex(tokens_kept=self._receipts_kept)
        """`catch_up` replaces it, so do not keep it across an await."""
        self.lacks_receipts = False
        """Whether the log may have receipts that the index has dropped as redundant."""
        self._indexed: Extent | None = None
        """The records from which the index was read."""

    @property
    def count(self) -> int:
        """The number of records in the log."""
        return max(0, self.log.next - self.log.extent.first)

    async def catch_up(self) -> bool:
        """Rebuild the index if the log has changed since it was read. Returns whether it had."""
        extent = self.log.extent
        if extent == self._indexed:
            return False
        self.index = await asyncio.to_thread(self._recover)
        self._indexed = extent
        return True

    def _recover(self) -> InputIndex:
        index = InputIndex(tokens_kept=self._receipts_kept)
        extent = self.log.extent
        after = extent.first - 1
        stored = self._folder.get(SUMMARY_NAME)
        if summary := decode_summary(stored, extent):
            after = summary.through
            index.load(summary.index)
            self.lacks_receipts = True
        elif stored:
            # If the log lost records, this stale summary would look valid again once the log has regrown.
            self._folder.replace(SUMMARY_NAME, b"")
        for number, record in self.read(after):
            if number > after:
                index.apply(number, record)
        return index

    def read(self, after: int | None = None) -> Iterator[tuple[int, LogRecord]]:
        """Yield the records with their numbers. This blocks, so call it in a thread."""
        return numbered(self.log.read(after), self.log.where)

    def append(self, record: LogRecord) -> int:
        """Add a record to the log and the index, and return its number. It is not durable yet."""
        number = self.log.append(encode_record(record))
        self.index.apply(number, record)
        return number

    async def save_summary(self) -> None:
        """Save the index, once the records that it describes are durable."""
        through = self.log.next - 1
        index = self.index.state()
        await self.log.wait_durable(through)
        await asyncio.to_thread(lambda: self._folder.replace(SUMMARY_NAME, encode_summary(through, index)))

    async def discard_summary(self) -> None:
        """Make the next start read the whole log."""
        await asyncio.to_thread(self._folder.replace, SUMMARY_NAME, b"")
