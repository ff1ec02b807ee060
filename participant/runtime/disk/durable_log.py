"""A log on the participant's own disk. It writes waiting records with one fsync, and reads them after a crash.

::

    log = DurableLog(files, identity)
    for batch in log.recover(after=position): ...        # blocking; before anything is appended
    log.begin(life)
    number = log.append(record)                          # on the loop, at once
    job = log.take()                                     # on the loop: everything that waits, as one batch
    log.write(job)                                       # blocking: in a thread, one at a time

`participant.runtime.disk.group_commit` makes the last two calls itself.

Rules:
    * A record is acknowledged only after the fsync of its batch has succeeded, and the folder was found to be still ours.
    * A write to a full disk waits (`protocol.system.disk_space`).
    * If a write or fsync fails, the batch goes into a new segment, whose header cuts the failed bytes off. The old file is not
      synced again: the kernel may have marked the lost pages as clean, so that the next fsync "succeeds" (Rebello et al. 2020; I18).
    * If the write may not wait for the disk, the log is *poisoned*. Nothing is acknowledged any more, and the process ends.
    * A process that recovers first syncs what it has read, since this may only have been in the page cache.
    * Each process begins a segment of its own, which is created together with its first batch. The header says where
      the segment before ends. So a torn tail is cut off without touching the file.
    * Records that a committed epoch covers are deleted in whole segments, the oldest first. So a crash in between
      leaves no hole.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from time import time_ns
from typing import TYPE_CHECKING, Final, NamedTuple

from participant.logs.recovery import LogIdentity, LogMap
from participant.logs.segment import (
    Batch,
    End,
    SegmentHeader,
    encode_batch,
    encode_segment_header,
    ordinal_of,
    segment_name,
)
from participant.runtime.disk.folder import Life, store_error
from protocol.errors import FencedError, LimitExceeded, StoreError
from protocol.limits import LOG_BATCH_TARGET_BYTES, LOG_RECORD_BYTES_MAX, LOG_SEGMENT_BYTES
from protocol.system.failpoints import fp

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from participant.runtime.disk.folder import Owner
    from protocol.system.files import Files

_FIRST: Final = 1


class LogPoisoned(StoreError):
    """Writing has failed once, so this process acknowledges nothing any more."""


class Job(NamedTuple):
    """One write: the records of one batch."""

    records: list[bytes]
    last: int
    """Number of the last record."""
    base: bool
    """The log begins anew with these records."""


@dataclass(slots=True)
class _Kept:
    """A segment on disk."""

    ordinal: int
    first: int
    """Number of its first record."""
    size: int
    """How many of its bytes count."""


class DurableLog:
    """A log in a folder. It is not thread safe.

    Call `append` and `take` on the event loop. `write` and `truncate` may run in any thread, one at a time.

    Args:
        files: The log's folder.
        identity: To whom the log belongs.
        owner: Asked after each fsync whether the folder is still ours; None: nobody else can have it.
        segment_bytes: After a segment has reached this size, the next one begins.
        now: Wall clock, nanoseconds: for people.
    """

    def __init__(
        self,
        files: Files,
        identity: LogIdentity,
        *,
        owner: Owner | None = None,
        segment_bytes: int = LOG_SEGMENT_BYTES,
        now: Callable[[], int] = time_ns,
    ) -> None:
        self._files = files
        self.where = files.where
        """The log's folder, for messages."""
        self._identity = identity
        self._owner = owner
        self._segment_bytes = segment_bytes
        self._now = now
        self._life: Life | None = None
        self._waiting: list[bytes] = []
        self._waiting_bytes = 0
        self._bounds: deque[int] = deque()
        """`bind` was called after the records with these numbers. Ascending."""
        self._next = _FIRST
        """Number that the next appended record gets."""
        self._base_due = True
        """The next segment is a base, because the log is new or begins anew."""
        self._segments: list[_Kept] = []
        """All segments that count."""
        self._leftovers: list[str] = []
        self._ordinal = 0
        self._end = End(0, _FIRST, b"")
        """Where the newest segment ends. Only `write` uses this."""
        self._open = False
        """Whether this process has a segment to write to."""
        self._failure: StoreError | FencedError | None = None
        self.torn_bytes = 0
        self.durable = 0
        """Number of the last record that is durable."""
        self.syncs = 0
        self.bytes_written = 0

    # --- the way back -------------------------------------------------------------------------------------------------

    def recover(self, *, after: int = 0, only_read: bool = False) -> Iterator[Batch]:
        """Read the log. The iterator must be finished before anything else is called.

        Args:
            after: Number of the last record that is not needed, because an epoch has its effect.
            only_read: Another process goes on writing this log. Otherwise the records are first made durable, since an
                earlier process may have died between write and sync, and others may learn of them before anything new
                is written.

        Yields:
            Batches in order. The first may begin before `after` + 1.

        Raises:
            CorruptLog: There is damage that is no torn tail, or the records after `after` are gone.
            StoreError: The log belongs to somebody else, or cannot be read.
        """
        try:
            found = LogMap(self._files.names(), self._files.read_head, self._identity, self._files.where)
            yield from found.batches(self._files.read, after=after)
            if found.newest is not None and not only_read:
                self._files.sync(segment_name(found.newest.ordinal))
        except OSError as error:
            raise store_error("get", self._files.where, error) from error
        self._leftovers = list(found.leftovers)
        headers = [segment.header for segment in found.segments]
        sizes = [header.size for header in headers[1:]] + ([found.end.size] if found.end is not None else [])
        self._segments = [
            _Kept(header.ordinal, header.first, size) for header, size in zip(headers, sizes, strict=True)
        ]
        self.torn_bytes = found.torn_bytes
        if found.end is not None:
            assert found.newest is not None, "a log with an end has a segment"
            self._ordinal = found.newest.ordinal
            self._end = found.end
            self._next = found.end.next
            self._base_due = False
        self.durable = self._next - 1

    def is_as_recovered(self) -> bool:
        """Whether nobody has written to the log since `recover`, and its end is whole. Blocks."""
        try:
            names = [name for name in self._files.names() if ordinal_of(name) is not None]
            known = [*self._leftovers, *(segment_name(each.ordinal) for each in self._segments)]
            return sorted(names) == known and (not known or len(self._files.read(known[-1])) == self._end.size)
        except OSError:
            return False  # another `recover` says what is wrong

    @property
    def next(self) -> int:
        """Number that the next appended record gets."""
        return self._next

    @property
    def newest_ordinal(self) -> int:
        """Number of the newest segment; 0: there is none."""
        return self._ordinal

    def begin(self, life: Life) -> None:
        """Begin to write, as this process. Its segment is created with the first record."""
        assert not self._waiting, "another life's records are not written as this one's"
        self._life = life
        self._open = False

    # --- on the loop --------------------------------------------------------------------------------------------------

    def append(self, record: bytes) -> int:
        """Add a record to the next batch.

        Args:
            record: One encoded msgpack value.

        Returns:
            The record's number.

        Raises:
            LogPoisoned: Writing has failed before.
            FencedError: Somebody else has taken the folder over.
            LimitExceeded: The record is too long.
        """
        if self._failure is not None:
            raise self._failure
        if len(record) > LOG_RECORD_BYTES_MAX:
            raise LimitExceeded(f"a record of {len(record)} bytes for {self.where}; at most {LOG_RECORD_BYTES_MAX}")
        number = self._next
        self._next = number + 1
        self._waiting.append(record)
        self._waiting_bytes += len(record)
        return number

    def bind(self) -> None:
        """Keep the records since the last call in one batch. Then a crash loses all of them or none."""
        if self._waiting and (not self._bounds or self._bounds[-1] < self._next - 1):
            self._bounds.append(self._next - 1)

    def start_anew(self, records: list[bytes], *, first: int | None = None, whole: bool = False) -> int:
        """Begin the log anew with these records. Once they are durable, older records do not count any more.

        This is for compaction, and for an incarnation that begins at an epoch. No record may be waiting.

        Args:
            records: At least one record.
            first: Number of the first record; default: numbers go on.
            whole: The records also say all that waiting ones do, and take their place.

        Returns:
            The number of the last record.

        Raises:
            LogPoisoned: Writing has failed before.
            FencedError: Somebody else has taken the folder over.
            LimitExceeded: The records are too long for one batch. Nothing has changed.
        """
        if self._failure is not None:
            raise self._failure
        assert whole or not self._waiting, "what waits would be lost"
        assert records, "a beginning is something"
        if sum(map(len, records)) > LOG_RECORD_BYTES_MAX:
            raise LimitExceeded(f"{self.where} would begin anew with more than {LOG_RECORD_BYTES_MAX} bytes")
        if first is not None:
            self._next = first
        self._waiting, self._waiting_bytes = [], 0
        self._base_due = True
        for record in records:
            self.append(record)
        return self._next - 1

    @property
    def waiting(self) -> int:
        """Number of records that `take` has not returned yet."""
        return len(self._waiting)

    def take(self) -> Job | None:
        """Take the waiting records for one write, up to about `LOG_BATCH_TARGET_BYTES`. None: no record waits."""
        records = self._waiting
        if not records:
            return None
        first = self._next - len(records)
        if self._waiting_bytes > LOG_BATCH_TARGET_BYTES and not self._base_due:
            size = count = 0
            while count < len(records) and (not count or size + len(records[count]) <= LOG_BATCH_TARGET_BYTES):
                size += len(records[count])
                count += 1
            bounds = self._bounds
            while bounds and bounds[0] < first + count - 1:
                bounds.popleft()
            if bounds and first <= bounds[0] < first + len(records):
                count = bounds.popleft() - first + 1
                size = sum(len(record) for record in records[:count])
            self._waiting = records[count:]
            self._waiting_bytes -= size
            records = records[:count]
        else:
            self._waiting = []
            self._waiting_bytes = 0
            self._bounds.clear()
        base, self._base_due = self._base_due, False
        return Job(records, first + len(records) - 1, base)

    # --- blocking -----------------------------------------------------------------------------------------------------

    def write(self, job: Job) -> None:
        """Make a batch durable. Jobs are written in the order in which they were taken.

        Raises:
            LogPoisoned: Writing failed. Nothing of the batch may ever be acknowledged.
            FencedError: Somebody else has taken the folder over. Nothing of the batch may be acknowledged either.
        """
        if self._failure is not None:
            raise self._failure
        try:
            self._files.space.anew(self.where, lambda: self._attempt(job))
            if self._owner is not None:
                self._files.space.anew(self.where, self._owner.check)
        except FencedError as error:
            self._failure = error
            raise
        except FileExistsError as error:
            self._failure = self._overtaken()
            raise self._failure from error
        except (OSError, StoreError) as error:
            self._failure = self._poisoned(error)
            raise self._failure from error
        self.durable = job.last

    def truncate(self, before: int) -> int:
        """Delete segments that hold only records with numbers below `before`. Returns how many were deleted.

        The newest segment always stays. After a failure, the segments are deleted the next time.

        Raises:
            StoreError: The disk does not work.
            FencedError: Somebody else has taken the folder over.
        """
        if self._failure is not None:
            raise self._failure
        if self._owner is not None:
            # Check this before anything is deleted, since the next process may need these segments.
            self._owner.check()
        names = list(self._leftovers)
        kept = self._segments
        while len(kept) > 1 and kept[1].first <= before:
            names.append(segment_name(kept[0].ordinal))
            kept = kept[1:]
        if not names:
            return 0
        fp("log.before_truncate")
        try:
            self._files.remove(names)
        except OSError as error:
            raise store_error("delete", self._files.where, error) from error
        self._leftovers = []
        self._segments = kept
        return len(names)

    def close(self) -> None:
        """Close the files. Waiting records are forgotten; they were not acknowledged."""
        self._waiting = []
        self._waiting_bytes = 0
        self._files.close()

    @property
    def size(self) -> int:
        """Bytes of all segments that count."""
        return sum(kept.size for kept in self._segments)

    @property
    def failure(self) -> StoreError | FencedError | None:
        """Why nothing can be appended any more."""
        return self._failure

    def _attempt(self, job: Job) -> None:
        try:
            self._write(job)
        except OSError:
            self._open = False
            if self._owner is not None:
                self._owner.check()  # a zombie begins no further segment
            raise

    def _write(self, job: Job) -> None:
        begins = not self._open or job.base or self._end.size >= self._segment_bytes
        head = b""
        start = self._end
        if begins:
            head, start = encode_segment_header(self._header(job))
        batch, end = encode_batch(start, job.records, self._now())
        fp("log.before_append")
        if begins:
            # Write header and first batch together. So a segment always has records, and a base always has its first
            # ones.
            ordinal = self._ordinal + 1
            fp("log.before_rotate")
            self._files.create(segment_name(ordinal), head + batch)
            fp("log.after_rotate")
            self._ordinal = ordinal
            self._open = True
            if job.base:
                self._leftovers += [segment_name(old.ordinal) for old in self._segments]
                self._segments = []
            self._segments.append(_Kept(ordinal, start.next, end.size))
        else:
            name = segment_name(self._ordinal)
            self._files.append(name, batch)
            fp("log.before_sync")
            self._files.sync(name)
            fp("log.after_sync")
            self._segments[-1].size = end.size
        self._end = end
        self.syncs += 1
        self.bytes_written += len(head) + len(batch)

    def _header(self, job: Job) -> SegmentHeader:
        assert self._life is not None, "begin comes first"
        return SegmentHeader(
            kind=self._identity.kind,
            cluster=self._identity.cluster,
            participant=self._identity.participant,
            incarnation=self._life.incarnation,
            session=self._life.session,
            ordinal=self._ordinal + 1,
            first=job.last - len(job.records) + 1,
            base=job.base,
            chain=b"" if job.base else self._end.chain,
            size=0 if job.base else self._end.size,
        )

    def _overtaken(self) -> StoreError | FencedError:
        """The error if the segment that we were about to begin exists already.

        Either the next process has made it, or the process before us did so as its last act.
        """
        where = f"{self._files.where}/{segment_name(self._ordinal + 1)}"
        if self._owner is None:
            return FencedError(f"{where}: somebody else has begun it; this life of the participant is over")
        try:
            self._owner.check()
        except (FencedError, StoreError) as error:
            return error
        return LogPoisoned(
            "put",
            where,
            "an earlier life wrote it in this very moment, before it was stopped; start again",
            definite=False,
        )

    def _poisoned(self, error: OSError | StoreError) -> LogPoisoned:
        path = f"{self._files.where}/{segment_name(self._ordinal)}"
        if isinstance(error, OSError):
            found = store_error("put", path, error)
            reason, name = found.reason, found.errno_name
        else:
            reason, name = error.reason, error.errno_name
        return LogPoisoned(
            "put",
            path,
            f"{reason}; what was written last may be lost, nothing is acknowledged any more, the participant must end",
            errno_name=name,
            definite=False,
        )
