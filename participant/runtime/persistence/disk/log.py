"""A participant's write-ahead log of inputs, turns and steps (its three *parts*), with group commit.

One thread writes to the storage backend (`LogBackend`). While one batch is synced, the next is collected.

::

    log = Log(home)
    await log.begin(writer_id)
    for batch in log.turns.read(after=position): ...     # blocking: in a thread
    number = log.turns.append(record)                    # on the loop, at once
    await log.turns.wait_durable(number)                 # before anything that needs it leaves the process

Records are written in append order across all parts. So work inside the process need not wait for the disk: a turn may
run on an input that is not durable yet, because the turn's record follows the input's.

With durability ``turn``:
    * An input is acknowledged after its record is synced. Messages, outputs and replies wait for their turn's sync.
    * A step starts after its claim is synced. With an external effect ledger, it also waits for the input's sync.
    * A handler continues once its step's outcome is written, which survives a kill. The outcome shares the next sync.
    * Before a sync, ready work runs for a few loop iterations, so an input and its turn share one sync. A call thus
      waits for 1 sync, a call with n steps for n + 1, and a call through three processes for 5.

With durability ``epoch``, messages are sent without waiting. So an input is delivered, and a handler continues after a
step, only once the record is durable.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from collections import deque
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

from participant.logs.parts import Extent, LogBackend, PartName, RecordRun, WriterId, WritesAtOnce
from participant.runtime.base.asyncio_internals import may_have_ready_callbacks
from participant.runtime.base.threads import LowLatencyThread
from protocol.errors import FencedError, LimitExceeded, StoreError
from protocol.limits import KIB, LOG_BATCH_TARGET_BYTES, LOG_RECORD_BYTES_MAX, LOG_UNSYNCED_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from participant.logs.segment import Batch

logger = logging.getLogger("cleancut.participant.log")

_GATHER_ROUNDS: Final = 12
"""Maximum loop iterations to wait for more records before a sync. A handler needs about half of them to get from its
input to the claim of its first step."""
_GATHER_RECORDS: Final = 32
"""A batch of this size is written without waiting for more, unless turns are about to follow its inputs. A caller whose
turn ends up in the next batch would be woken twice and wait for two syncs."""
_AT_ONCE_BYTES: Final = 16 * KIB
"""Unsynced writes up to this size run on the event loop, which is faster than waking the writer thread."""


class _Batch:
    """The records of one write."""

    __slots__ = ("count", "records", "reset_part", "size")

    def __init__(self) -> None:
        self.records: dict[PartName, tuple[int, list[bytes]]] = {}
        """For each part: the number of its first record, and the records."""
        self.reset_part: PartName | None = None
        """The part, if any, whose earlier records this batch supersedes."""
        self.count = self.size = 0

    def runs(self) -> dict[PartName, RecordRun]:
        runs = {}
        for part, (first, records) in self.records.items():
            runs[part] = RecordRun(first, len(records), b"".join(records), part is self.reset_part)
        return runs


class Log:
    """One log and its thread. Call its methods on the event loop."""

    def __init__(self, home: LogBackend) -> None:
        self.home = home
        self._at_once = home.write_at_once if isinstance(home, WritesAtOnce) else None
        self.inputs, self.turns, self.effects = self._parts = tuple(LogPart(self, name) for name in PartName)
        self.failure: StoreError | FencedError | None = None
        """Why nothing can be appended any more."""
        self.has_turns = False
        """Whether turns are logged, in which case everything they send out of the process waits for the log."""
        self.syncs = 0
        self._thread = LowLatencyThread("cleancut log")
        self._waiting: deque[_Batch] = deque()
        self._write_due = self._sync_due = False
        self._unsynced = 0
        """The number of the oldest write that no sync has followed; 0: there is none."""
        self._writes = 0
        self._sync_timer: asyncio.TimerHandle | None = None
        self.syncing: dict[PartName, RecordRun] = {}
        """The records that the current write will make durable."""
        self.writing = False
        """Whether a write is scheduled or running. Driven by callbacks, which are cheaper than a task per batch."""
        self._idle = asyncio.Event()
        self._closed = False

    async def open(self) -> None:
        await asyncio.to_thread(self.home.open)
        self._load_positions()

    async def begin(self, writer_id: WriterId) -> None:
        await asyncio.to_thread(self.home.begin, writer_id)
        self._load_positions()

    def _load_positions(self) -> None:
        for part in self._parts:
            if not part.appended_bytes:
                part.next = part.extent.next
                part.durable = part.written = part.next - 1

    def add(self, part: PartName, first: int, records: Sequence[bytes], size: int, *, resets: bool) -> None:
        """Put records into the next batch that has room. They stay together."""
        waiting = self._waiting
        if resets or not waiting or waiting[-1].size + size > LOG_BATCH_TARGET_BYTES:
            waiting.append(_Batch())
        batch = waiting[-1]
        batch.records.setdefault(part, (first, []))[1].extend(records)
        batch.count += len(records)
        batch.size += size
        if resets:
            batch.reset_part = part

    def start(self, *, sync: bool = True, last: bool = False) -> None:
        """Start writing the pending records.

        Args:
            sync: If False, they become durable with the next sync, or after a short delay.
            last: The caller will append nothing more. If no other work is ready, the write starts immediately.
        """
        self._write_due = True
        self._sync_due |= sync
        if not self.writing and not self._closed and self.failure is None:
            self.writing = True
            loop = asyncio.get_running_loop()
            if last and not may_have_ready_callbacks(loop):
                contextvars.Context().run(self._step, self._write)
            else:
                loop.call_soon(self._gather, 0, context=contextvars.Context())

    async def wait_idle(self) -> None:
        """Wait until all pending records are durable and no write is running, or until the log has failed."""
        self.start()
        while self.writing:
            self._idle.clear()
            await self._idle.wait()

    async def close(self) -> None:
        """Write waiting records, unless the log has failed, then end. A second call does nothing."""
        await self.wait_idle()
        if self._closed:
            return
        self._closed = True
        if self._sync_timer is not None:
            self._sync_timer.cancel()
        self.failure = self.failure or StoreError("put", self.home.where, "the log is closed")
        for part in self._parts:
            part.fail(self.failure)
        await asyncio.get_running_loop().run_in_executor(self._thread, self.home.close)
        self._thread.shutdown(wait=True)

    def _gather(self, rounds: int) -> None:
        """Let ready work append its records first, so that a turn can share the sync of its input."""
        loop = asyncio.get_running_loop()
        waiting = self._waiting
        gathers = self._sync_due and rounds < _GATHER_ROUNDS and may_have_ready_callbacks(loop) and len(waiting) == 1
        if gathers and (
            waiting[0].count < _GATHER_RECORDS or (self.has_turns and PartName.INPUTS in waiting[0].records)
        ):
            loop.call_soon(self._gather, rounds + 1)
        else:
            self._step(self._write)

    def _step(self, work: Callable[..., bool], *arguments: object) -> None:
        """Run one stage of a write. Unless it returns True (the thread is busy), start the next write or go idle."""
        try:
            if work(*arguments):
                return
        except (StoreError, FencedError) as error:
            self._failed(error)
        except Exception as error:  # a bug of ours; callers that wait must get an error
            logger.critical("writing %s failed", self.home.where, exc_info=error)
            self._failed(StoreError("put", self.home.where, f"{type(error).__name__}: {error}", definite=False))
        if self._write_due and self.failure is None:
            self._gather(0)
        else:
            self.writing = False
            self._idle.set()

    def _write(self) -> bool:
        sync = self._sync_due
        batch = self._waiting.popleft() if self._waiting else _Batch()
        if not self._waiting:
            self._write_due = self._sync_due = False
        if not batch.records and not (sync and self._unsynced):
            return False
        runs = batch.runs()
        self.syncing = runs if sync else {}
        self._thread.run(partial(self.home.write, runs, sync=sync), partial(self._step, self._returned, runs, sync))
        return True

    def _returned(self, runs: dict[PartName, RecordRun], sync: bool, write: asyncio.Future[None]) -> bool:  # noqa: FBT001
        write.result()
        self.syncing = {}
        self._written(runs, sync=sync)
        return False

    def write_at_once(self) -> None:
        """Write a small pending batch inline, without a sync, if the writer thread is idle."""
        waiting = self._waiting
        if self._at_once is None or self.writing or self.failure is not None or len(waiting) != 1:
            return
        if waiting[0].size <= _AT_ONCE_BYTES and self._at_once(runs := waiting[0].runs()):
            waiting.clear()
            self._written(runs, sync=False)

    def _written(self, runs: dict[PartName, RecordRun], *, sync: bool) -> None:
        for part, run in runs.items():
            self._parts[part].written = run.first + run.records_count - 1
        self._writes += 1
        if sync:
            self.syncs = self.syncs + 1
            self._unsynced = 0
        elif not self._unsynced:
            self._unsynced = self._writes
            if self._sync_timer is None:
                self._sync_if_still(0)
        for log_part in self._parts:
            if log_part.waiters or (sync and log_part.durable != log_part.written):
                log_part.reached(sync=sync)

    def _sync_if_still(self, unsynced: int) -> None:
        """Sync if the same write is still unsynced since the last check. Cheaper than one timer per write."""
        self._sync_timer = None
        if self._unsynced and self._unsynced == unsynced:
            self.start()
        elif self._unsynced:
            self._sync_timer = asyncio.get_running_loop().call_later(
                LOG_UNSYNCED_SECONDS / 2, self._sync_if_still, self._unsynced, context=contextvars.Context()
            )

    def _failed(self, error: StoreError | FencedError) -> None:
        self.failure = error
        for part in self._parts:
            part.fail(error)
            if part.on_failure is not None:
                part.on_failure(error)


class LogPart:
    """One part of a log: its records have numbers and a lifetime of their own."""

    def __init__(self, log: Log, name: PartName) -> None:
        self.log = log
        self._name = name
        self.where = log.home.where
        self.next = 1
        """Number that the next appended record gets."""
        self.written = 0
        """Number of the last record that outlives this process."""
        self.durable = 0
        """Number of the last record that outlives a power cut, too."""
        self.appended_bytes = 0
        """Bytes appended by this process."""
        self.on_durable: Callable[[int], None] | None = None
        """Called with each new value of `durable`."""
        self.on_failure: Callable[[StoreError | FencedError], None] | None = None
        """Called once if the log is poisoned or fenced."""
        self.waiters: list[tuple[int, bool, asyncio.Future[None]]] = []
        self._held: deque[tuple[int, Sequence[bytes], bool]] | None = None

    @property
    def extent(self) -> Extent:
        """Which durable records there are."""
        return self.log.home.extent(self._name)

    def read(self, after: int | None = None) -> Iterator[Batch]:
        """See `LogBackend.read`; None: all records. Blocks."""
        return self.log.home.read(self._name, self.extent.first - 1 if after is None else after)

    def append(self, *records: bytes, start: bool = True) -> int:
        """Add records, each one encoded msgpack value. A crash loses all of them or none.

        Args:
            records: The records; there may be none.
            start: False: they wait until something else is written.

        Returns:
            The number of the part's last record.

        Raises:
            LogPoisoned: Writing has failed before.
            FencedError: Somebody else has taken the log over.
            LimitExceeded: The records are too long.
        """
        if records:
            self._add(self.next, records, resets=False)
            if start and self._held is None:
                self.log.start()
        return self.next - 1

    def reset_with(self, records: Sequence[bytes], *, first: int | None = None) -> int:
        """Like `append`, but once these records are durable they supersede all older ones.

        Args:
            records: At least one record.
            first: Number of the first record. Default: `next`. May be lower only if no record is pending.
        """
        assert records, "at least one record is required"
        first = self.next if first is None else first
        self._add(first, records, resets=True)
        self.durable = min(self.durable, first - 1)
        self.written = min(self.written, first - 1)
        if self._held is None:
            self.log.start()
        return self.next - 1

    def _add(self, first: int, records: Sequence[bytes], *, resets: bool) -> None:
        if self.log.failure is not None:
            raise self.log.failure
        size = sum(map(len, records))
        if size > LOG_RECORD_BYTES_MAX:
            raise LimitExceeded(
                f"records of {size} bytes are too large for {self.where}; at most {LOG_RECORD_BYTES_MAX} are allowed"
            )
        self.next = first + len(records)
        self.appended_bytes += size
        if self._held is None:
            self.log.add(self._name, first, records, size, resets=resets)
        else:
            self._held.append((first, records, resets))

    def hold(self) -> None:
        """Keep this part's next records back until `release`, because something else must be durable first."""
        self._held = self._held or deque()

    def release(self, through: int | None = None) -> None:
        """Write the records that were kept back. With a number, only those up to it; the others are still held."""
        while self._held and (through is None or self._held[0][0] <= through):
            first, records, resets = self._held.popleft()
            self.log.add(self._name, first, records, sum(map(len, records)), resets=resets)
            self.log.start()
        if through is None:
            self._held = None

    async def wait_durable(self, number: int | None = None) -> None:
        """Wait until a record is durable; None: all so far.

        Raises:
            LogPoisoned: It may never become durable.
            FencedError: It will never count.
        """
        number = self.next - 1 if number is None else number
        if number > self.durable:
            await self._wait(number, sync=True)

    async def append_durably(self, *records: bytes) -> None:
        """Add records, and wait until they and all before them are durable. Raises as `append` and `wait_durable`."""
        if (number := self.append(*records, start=False)) > self.durable:
            await self._wait(number, sync=True, last=True)

    async def wait_written(self, number: int) -> None:
        """Wait until a record outlives this process, though not yet a power cut. Raises as `wait_durable`."""
        if number > self.written:
            self.log.write_at_once()
        if number > self.written:
            await self._wait(number, sync=False)

    async def wait_settled(self) -> None:
        """Wait until all records so far are durable, or never will be."""
        with suppress(StoreError, FencedError):
            await self.wait_durable()

    def _wait(self, number: int, *, sync: bool, last: bool = False) -> asyncio.Future[None]:
        if self.log.failure is not None:
            raise self.log.failure
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiters.append((number, sync, future))
        run = self.log.syncing.get(self._name)
        if run is None or number >= run.first + run.records_count:
            self.log.start(sync=sync, last=last)
        return future

    async def drop(self, before: int) -> None:
        """See `LogBackend.drop`. Writing continues meanwhile."""
        if self.log.failure is not None:
            raise self.log.failure
        await asyncio.to_thread(self.log.home.drop, self._name, before)

    def reached(self, *, sync: bool) -> None:
        """Called by `Log` after each write, to advance `durable` and wake the satisfied waiters."""
        advanced = sync and self.durable != self.written
        if advanced:
            self.durable = self.written
        waiters = self.waiters
        self.waiters = []
        for waiter in waiters:
            number, synced, future = waiter
            if number > (self.durable if synced else self.written):
                self.waiters.append(waiter)
            elif not future.done():
                future.set_result(None)
        if advanced and self.on_durable is not None:
            self.on_durable(self.durable)

    def fail(self, error: StoreError | FencedError) -> None:
        """Called by `Log` when it fails or closes, to fail all waiters."""
        waiters = self.waiters
        self.waiters = []
        for _, _, future in waiters:
            if not future.done():
                future.set_exception(error)
