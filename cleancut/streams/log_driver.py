"""Fetches a log's records for the reader agents on one worker. `cleancut.streams.readers` has the rules.

Every worker lists the splits, and follows those whose readers it hosts. Nothing here is durable.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from cleancut.streams.driver import RETRY_SECONDS, Condition, Driver, wait_for
from cleancut.streams.readers import Offer, Poll, Progress
from cleancut.streams.records import Chunk, Cursor, RecordsGone, Split
from cleancut.streams.routing import RoutedRead, safe_name
from participant.sources import SourceHost
from protocol.control.alerts import one_line
from protocol.errors import Overloaded, Refused
from protocol.sources import SplitStatus

if TYPE_CHECKING:
    from collections.abc import Mapping

    from cleancut.streams.base import Log, LogSource

_RECORDS_PER_TURN: Final = 1_000
_BATCHED_RECORDS_PER_TURN: Final = 5_000
"""Routing either number holds the event loop for about 10 ms."""
_POLL_AGAIN_SECONDS_MAX: Final = 60.0
_RECHECK_GONE_SECONDS: Final = 30.0


class _Remainder(NamedTuple):
    """Fetched records that the reader has left, because its read ended earlier before a rollback."""

    after: Cursor
    chunk: Chunk
    offer_size: int
    """Offered records are routed, so offering all of them for each short read would take quadratic time."""


def _head(chunk: Chunk, count: int) -> Chunk:
    if count >= len(chunk.records):
        return chunk
    last = chunk.records[count - 1]
    return Chunk(chunk.records[:count], Cursor(last.position, last.offset))


def _remainder(chunk: Chunk, cursor: Cursor | None) -> _Remainder | None:
    if cursor is None:
        return None
    taken = bisect_right(chunk.records, cursor.offset, key=lambda record: record.offset)
    if taken in {0, len(chunk.records)}:
        return None
    return _Remainder(cursor, Chunk(chunk.records[taken:], chunk.end), 2 * taken)


class LogDriver(Driver["LogSource"]):
    """Keeps one `Follower` running for each local reader."""

    def __init__(self, source: LogSource) -> None:
        super().__init__(source)
        self.followers: dict[str, Follower] = {}
        self.splits: Mapping[str, Split] = {}
        self.turnstile = asyncio.Lock()
        """Followers wait for capacity in line, so that none starves."""
        self.congestion = Condition(f"source {source.name}")
        """Why the line waits."""
        self._listed = asyncio.Event()

    @property
    def records_steps(self) -> bool:
        return self._host is not None and self._host.records_steps

    @property
    def plans_reads(self) -> bool:
        return self.records_steps and (self.source.batch or not self.source.reroute)

    async def ends(self) -> dict[str, Cursor]:
        """Return the end of each split, by reader."""
        await self._listed.wait()
        return {self._reader_of(name): split.end for name, split in self.splits.items()}

    def _reader_of(self, split: str) -> str:
        return f"{self.source.reader_class.kind}/{safe_name(split)}"

    def _reads_in_fork(self, host: SourceHost) -> bool:
        # Reading a log takes nothing from the original. But a fork with real effects would repeat its payments.
        return host.dry_run or super()._reads_in_fork(host)

    async def _read(self, host: SourceHost) -> None:
        connection: Log | None = None
        try:
            while True:
                seconds = self.source.refresh_seconds
                try:
                    if connection is None:
                        connection = await self.source.connect(host)
                    self.splits = await connection.splits()
                except Exception as error:  # noqa: BLE001 - any failure of the broker's client is retried
                    self._condition.set("unavailable", self.source.redactor.describe(error))
                    seconds = RETRY_SECONDS
                else:
                    self._condition.set("reading")
                    self._listed.set()
                if connection is not None:
                    await self._assign(host, connection)
                await wait_for(host, self._changed, seconds)
        except asyncio.CancelledError:
            await self._stop(list(self.followers))
            if connection is not None:
                await self._close(connection)
            raise

    async def _assign(self, host: SourceHost, connection: Log) -> None:
        await self._stop([agent for agent, follower in self.followers.items() if not follower.is_current()])
        for split in self.splits:
            agent = self._reader_of(split)
            if agent not in self.followers and host.owns(agent):
                self.followers[agent] = Follower(self, host, connection, split, agent)

    async def _stop(self, agents: list[str]) -> None:
        tasks = [self.followers.pop(agent).task for agent in agents]
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)

    def status(self) -> list[SplitStatus]:
        if self.splits:
            return [follower.status(self._condition) for follower in self.followers.values()]
        if self._condition.state == "unavailable":
            return [self._whole_status()]  # any of the unknown splits may be this worker's
        return super().status()


class Follower:
    """Fetches one split, one chunk at a time."""

    def __init__(self, driver: LogDriver, host: SourceHost, connection: Log, split: str, agent: str) -> None:
        self._driver = driver
        self._host = host
        self._connection = connection
        self.split = split
        self._agent = agent
        self._identity = driver.splits[split].identity
        self._rollbacks = host.rollbacks
        self._condition = Condition(f"split {one_line(split)} of source {driver.source.name}")
        self.offer: Offer | None = None
        self.routed: RoutedRead | None = None
        """The offer's messages, once the reader has routed it."""
        self._remainder: _Remainder | None = None
        self._progress: Progress | None = None
        self._awaits_report = False
        self._reported = asyncio.Event()
        self.task = asyncio.create_task(self._run(), name=f"read {agent}")

    def is_current(self) -> bool:
        """Whether its cached position still holds. After a rollback, it would wait beyond records that are due."""
        split = self._driver.splits.get(self.split)
        if split is None or split.identity != self._identity:
            return False
        return self._rollbacks == self._host.rollbacks and self._host.owns(self._agent)

    def report(self, progress: Progress) -> None:
        """Called by the reader at the end of its turn."""
        self._progress = progress
        self.offer = None
        self.routed = None
        self._awaits_report = False
        self._reported.set()

    async def _run(self) -> None:
        await self._poll_reader(None)
        self._condition.set("reading")
        while True:
            progress = self._progress
            assert progress is not None, "the reader has reported"
            try:
                await self._advance(progress)
            except RecordsGone as gone:
                await self._stop_at(gone, progress)
            except Exception as error:  # noqa: BLE001 - any failure of the broker's client is retried
                self._condition.set("unavailable", self._driver.source.redactor.describe(error))
                await self._host.sleep(RETRY_SECONDS)

    async def _advance(self, progress: Progress) -> None:
        if progress.identity not in {None, self._identity}:
            raise RecordsGone(f"{progress.identity} was replaced by {self._identity}")
        after = progress.cursor
        if self._remainder is not None and self._remainder.after == after:
            chunk = self._remainder.chunk
            offered = _head(chunk, self._remainder.offer_size)
        else:
            chunk = offered = await self._read(after)
        if not chunk.records and chunk.end == after:
            await self._host.sleep(RETRY_SECONDS)  # a connection that does not wait must not cause turns
            return
        self._condition.set("reading")
        async with self._driver.turnstile:
            await self._host.wait_for_capacity(self._driver.kinds, self._driver.congestion.pause)
        progress = await self._poll_reader(Offer(after, self._identity, offered))
        if progress.plan and progress.cursor == after and chunk.records:
            chunk = await self._extend(chunk, chunk.records[0].offset + progress.plan.span - 1)
            progress = await self._poll_reader(Offer(after, self._identity, chunk, is_complete=True))
        self._remainder = _remainder(chunk, progress.cursor)

    async def _read(self, after: Cursor | None) -> Chunk:
        limit = _BATCHED_RECORDS_PER_TURN if self._driver.source.batch else _RECORDS_PER_TURN
        if self._condition.state != "unavailable":
            return await self._connection.read(self.split, after, limit)
        # A read of an idle split does not return, so one that has not failed for a while counts as a recovery.
        cancel = self._host.call_later(2 * RETRY_SECONDS, lambda: self._condition.set("reading"))
        try:
            return await self._connection.read(self.split, after, limit)
        finally:
            cancel()

    async def _extend(self, chunk: Chunk, last_offset: int) -> Chunk:
        """Fetch the rest of a read that was longer before a rollback."""
        if chunk.end.offset >= last_offset:
            return chunk
        splits = await self._connection.splits()
        while chunk.end.offset < min(last_offset, splits[self.split].end.offset):
            more = await self._connection.read(self.split, chunk.end, last_offset - chunk.end.offset)
            if more.end == chunk.end:
                await self._host.sleep(RETRY_SECONDS)
            chunk = Chunk([*chunk.records, *more.records], more.end)
        return chunk

    async def _stop_at(self, gone: RecordsGone, progress: Progress) -> None:
        if progress.may_skip:
            await self._poll_reader(Offer(progress.cursor, self._identity, gone))
            self._condition.set("reading")
        elif self._condition.state != "stopped" and await self._poll_reader(None) != progress:
            return  # the reader has advanced on another worker
        else:
            self._condition.set("stopped", one_line(str(gone)))
            await wait_for(self._host, self._reported, _RECHECK_GONE_SECONDS)

    async def _poll_reader(self, offer: Offer | None) -> Progress:
        """Wait for a turn of the reader. A poll is not durable, and may move away with its agent, so it is repeated."""
        self.offer = offer
        self._awaits_report = True
        self._reported.clear()
        seconds = RETRY_SECONDS
        while self._awaits_report:
            if self._host.owns(self._agent):
                with suppress(Overloaded, Refused):
                    self._host.ingest_nowait(self._agent, Poll())
            await wait_for(self._host, self._reported, seconds)
            seconds = min(2 * seconds, _POLL_AGAIN_SECONDS_MAX)
        assert self._progress is not None, "the reader has reported"
        return self._progress

    def status(self, source: Condition) -> SplitStatus:
        cursor = None if self._progress is None else self._progress.cursor
        split = self._driver.splits.get(self.split)
        lag = None
        if cursor is not None and split is not None and source.state != "unavailable":
            lag = max(0, split.end.offset - cursor.offset)
        condition = self._condition
        if condition.state != "stopped" and source.state == "unavailable":
            condition = source
        elif condition.state == "reading" and lag != 0 and self._driver.turnstile.locked():
            condition = self._driver.congestion
        return SplitStatus(
            source=self._driver.source.name,
            split=one_line(self.split),
            agent=self._agent,
            state=condition.state,
            position="" if cursor is None else str(cursor.position),
            offset=None if cursor is None else cursor.offset,
            records=0 if self._progress is None else self._progress.records,
            lag=lag,
            detail=condition.detail,
        )
