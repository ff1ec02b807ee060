"""A log in memory, for `testing.Cluster` and `simulate`. It outlives the participants that read it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from typing import Literal
from weakref import WeakKeyDictionary

from cleancut.streams.base import Log, LogSource
from cleancut.streams.records import Chunk, Cursor, Record, RecordsGone, Route, Split, to_bytes
from participant.sources import SourceDriver, SourceHost


class MemorySource(LogSource):
    """A source whose records a test appends, on the participants' event loop. For the rest, see `LogSource`.

    Args:
        values: The first records of the split ``"0"``.
        interval: Read one record at a time, this many virtual seconds apart, so that faults fall between records.
    """

    is_in_memory = True
    refresh_seconds: float | None = None

    def __init__(
        self,
        name: str,
        values: Iterable[object] = (),
        *,
        route: Route,
        start: Literal["earliest", "latest"] = "earliest",
        batch: bool = False,
        reroute: bool = False,
        interval: float = 0,
    ) -> None:
        super().__init__(name, route=route, start=start, batch=batch, reroute=reroute)
        self.interval = interval
        self.available = True
        """Set it to False for an outage."""
        self._splits = {"0": _MemorySplit()}
        self._drivers: WeakKeyDictionary[SourceDriver, None] = WeakKeyDictionary()
        for value in values:
            self.append(value)

    def append(
        self, value: object, *, key: object = None, split: str | int = "0", headers: Mapping[str, object] | None = None
    ) -> None:
        """Add a record. Text is encoded as UTF-8, and anything else except bytes as JSON."""
        stored = self._splits.setdefault(str(split), _MemorySplit())
        offset = len(stored.records)
        encoded: dict[str, bytes | None] = {name: to_bytes(text) for name, text in (headers or {}).items()}
        key_bytes = None if key is None else to_bytes(key)
        stored.records.append(Record(key_bytes, to_bytes(value), str(split), offset, offset, encoded))
        for waiter in stored.waiters:
            waiter.set()
        for driver in self._drivers:
            driver.refresh()

    def trim(self, before: int, *, split: str | int = "0") -> None:
        """Delete the records before a position, as a broker's retention does."""
        stored = self._splits[str(split)]
        stored.first = max(stored.first, min(before, len(stored.records)))

    def driver(self) -> SourceDriver:
        driver = super().driver()
        self._drivers[driver] = None
        return driver

    async def connect(self, host: SourceHost) -> Log:
        return _MemoryLog(self, self._splits, host)


class _MemorySplit:
    def __init__(self) -> None:
        self.records: list[Record] = []
        self.first = 0
        # Weak, because a simulated crash abandons its tasks without running their cleanup.
        self.waiters: WeakKeyDictionary[asyncio.Event, None] = WeakKeyDictionary()


def _before(offset: int) -> Cursor:
    return Cursor(offset - 1, offset - 1)


class _MemoryLog:
    def __init__(self, source: MemorySource, splits: dict[str, _MemorySplit], host: SourceHost) -> None:
        self._source = source
        self._splits = splits
        self._host = host

    def _require_available(self) -> None:
        if not self._source.available:
            raise ConnectionError("the test has set available=False")

    async def splits(self) -> dict[str, Split]:
        self._require_available()
        return {name: Split(_before(len(stored.records))) for name, stored in self._splits.items()}

    async def read(self, split: str, after: Cursor | None, limit: int) -> Chunk:
        stored = self._splits[split]
        if after is None:
            return Chunk([], _before(stored.first))
        start = after.offset + 1
        while start >= len(stored.records):
            appended = asyncio.Event()
            stored.waiters[appended] = None
            await appended.wait()
        if self._source.interval:
            await self._host.sleep(self._source.interval)
            limit = 1
        self._require_available()
        if start < stored.first:
            raise RecordsGone(f"the records at {start} to {stored.first - 1} were deleted before they were read")
        records = stored.records[start : start + limit]
        return Chunk(records, _before(start + len(records)))

    async def close(self) -> None:
        pass
