"""The home of a log on the participant's own disk: a folder of segments (`participant.logs.recovery`).

Rules:
    * A record is acknowledged only after an fsync has succeeded, and the folder was found to be still ours.
    * A write to a full disk waits (`protocol.system.disk_space`).
    * If a write or fsync fails, all that is not durable goes into a new segment, whose header cuts the failed bytes off. The old
      file is not synced again: the kernel may have marked the lost pages as clean, so that the next fsync "succeeds" (Rebello et
      al. 2020; I18).
    * If the write may not wait for the disk, the log is *poisoned*. Nothing is acknowledged any more, and the process ends.
    * A process that begins first syncs what it has read, since this may only have been in the page cache.
    * Each process begins a segment of its own, which is created together with its first batch. The header says where
      the segment before ends. So a torn tail is cut off without touching the file. A part that begins anew does so in a new
      segment, too.
    * A long segment grows by zeros ahead of its batches, so that most syncs need not write its length. They count as not there.
    * A part drops its records segment by segment. The segment is then written again with what the other parts still need, as one
      with the segment before if both are small. So input that is kept for a month does not keep that month's turns.
"""

from __future__ import annotations

import errno
import threading
from contextlib import contextmanager
from itertools import pairwise
from time import time_ns
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from participant.logs.parts import Extent, Life, PartName, Stretch
from participant.logs.recovery import KIND, Segment, batch_of, contents_of, encode_runs, oldest_in, runs_of, segments_of
from participant.logs.segment import (
    Batch,
    CorruptLog,
    End,
    Mark,
    SegmentHeader,
    encode_batch,
    encode_segment_header,
    ordinal_of,
    segment_name,
)
from participant.runtime.persistence.disk.folder import store_error
from protocol.errors import FencedError, StoreError
from protocol.limits import INPUT_LOG_BYTES_MAX, KIB, LOG_SEGMENT_BYTES
from protocol.system.failpoints import fp
from protocol.system.folder import LOG_NAME

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from participant.logs.recovery import Contents, LogIdentity
    from participant.runtime.persistence.disk.folder import LocalFolder, Owner
    from protocol.system.files import Files

SEGMENT_BYTES: Final = LOG_SEGMENT_BYTES
_DRAFT: Final = ".draft"
"""How the name of a segment that is written again ends, until it takes the old one's place."""
_LOOKS_MAX: Final = 100
"""So often a reader begins again because the writer has replaced a segment."""


class LogPoisoned(StoreError):
    """Writing has failed once, so this process acknowledges nothing any more."""


class _Span(NamedTuple):
    """A segment, and where the parts stand at its end."""

    segment: Segment
    following: Segment | None
    ends: Sequence[Mark]

    def size(self, part: PartName) -> int:
        """Bytes of a part's records in the file."""
        header = self.segment.header
        mark = header.marks[part]
        return self.ends[part].offset - mark.offset if mark.start <= header.ordinal else 0


def input_segment_bytes(bytes_max: int) -> int:
    """How much input a segment takes. A full log has at least 16, since records are dropped segment by segment."""
    return max(64 * KIB, min(LOG_SEGMENT_BYTES, bytes_max // 16))


def home_in(folder: LocalFolder, identity: LogIdentity, input_bytes_max: int = INPUT_LOG_BYTES_MAX) -> LogFiles:
    """The log in a participant's folder."""
    return LogFiles(
        folder.files(LOG_NAME),
        identity,
        owner=folder,
        tidying=folder.files(LOG_NAME, wait=False),
        segment_bytes=SEGMENT_BYTES,
        input_bytes=input_segment_bytes(input_bytes_max),
    )


class LogFiles:
    """`LogHome` in a folder.

    Args:
        files: The log's folder.
        identity: To whom the log belongs; None: to anybody, and it is only read.
        owner: Has the folder; None: nobody else can have it.
        tidying: The same folder, for `write_at_once` and `drop`, which must not wait for room.
        segment_bytes: After a segment has reached this size, the next one begins.
        input_bytes: The same, for the input in it.
        now: Wall clock, nanoseconds: for people.
    """

    def __init__(
        self,
        files: Files,
        identity: LogIdentity | None,
        *,
        owner: Owner | None = None,
        tidying: Files | None = None,
        segment_bytes: int = LOG_SEGMENT_BYTES,
        input_bytes: int = LOG_SEGMENT_BYTES,
        now: Callable[[], int] = time_ns,
    ) -> None:
        self._files, self._tidying = files, tidying or files
        self.where = files.where
        self._identity = identity
        self._owner = owner
        self._segment_bytes, self._input_bytes = segment_bytes, input_bytes
        self._now = now
        self._lock = threading.RLock()
        """Held while the fields below change, and while a segment is fetched or replaced."""
        self._dropping = threading.Lock()
        self._life: Life | None = None
        self._segments: list[Segment] = []
        self._leftovers: list[str] = []
        self._floors = [Mark()] * len(PartName)
        """By part: its oldest record that counts."""
        self._ends = [Mark()] * len(PartName)
        """By part: where its durable records end."""
        self._end = End(0, 1, b"")
        """Where the durable bytes of the newest segment end."""
        self._newest: Contents | None = None
        """What `open` has found in the newest segment. Each part reads it at the start."""
        self._effects: tuple[Segment, Contents] | None = None
        """The effects of the segment that was the newest at the start. Their ledger reads them after the first write."""
        self._verified: dict[tuple[Segment, Segment | None], Contents] = {}
        """Older segments that a start has read for one part. Otherwise it would verify each again for each other part."""
        self._verified_room = LOG_SEGMENT_BYTES
        """So many more bytes of them may be kept."""
        self._damage: dict[PartName, CorruptLog] = {}
        """The parts that are damaged there."""
        self._writes_as: Life | None = None
        """Whose segment takes the next batch; None: a new one is due."""
        self._unsynced: list[Mapping[PartName, Stretch]] = []
        self._written: list[End] = []
        """Where those of them end that the file has."""
        self._fault: OSError | None = None
        """Of `write_at_once`. The next `write` meets it."""

    # --- the way back -------------------------------------------------------------------------------------------------

    def open(self) -> None:
        with self._lock, self._errors("get"):
            if self._life is None:
                self._look()

    def begin(self, life: Life) -> None:
        if self._owner is not None:
            self._owner.take_over(life)
        with self._lock, self._errors("get"):
            if self._life is None:
                # Without its draft, an earlier process that is about to replace a segment cannot do so any more.
                if drafts := [name for name in self._files.names() if name.endswith(_DRAFT)]:
                    self._files.remove(drafts)
                self._look()
                if self._segments:
                    self._files.sync(self._segments[-1].name)
            self._life = max(life, self._life or life)

    def _look(self) -> None:
        for _ in range(_LOOKS_MAX):
            names = self._files.names()
            try:
                return self._look_at(names)
            except (FileNotFoundError, CorruptLog) as error:
                if isinstance(error, CorruptLog) and names == self._files.names():
                    raise
        return self._look_at(self._files.names())

    def _look_at(self, names: list[str]) -> None:
        segments = segments_of(names, self._files.read_head, self._identity, self.where)
        if not segments:
            return
        last, newest = segments[-1], self._newest
        if (data := self._fetch(last)).endswith(b"\0"):
            # A writer may be filling these zeros, and one read can miss a batch and get a later one. A second read has both.
            data = self._fetch(last)[: len(data.rstrip(b"\0"))]
        if newest is None or last != self._segments[-1] or len(data) != newest.end.size:
            newest = contents_of(data, last, None, None, f"{self.where}/{last.name}")
        counted = {each.name for each in segments}
        self._leftovers = [name for name in names if ordinal_of(name) is not None and name not in counted]
        self._segments, self._newest, self._end = segments, newest, newest.end
        self._damage = dict(newest.damage)
        for part, mark, runs in zip(PartName, last.header.marks, newest.runs, strict=True):
            # Damage counts as a record, so that no later reader passes over this segment.
            lost, number = part in newest.damage, runs[-1].first + runs[-1].records_count if runs else mark.first
            self._ends[part] = Mark(number + lost, mark.offset + sum(len(run.data) for run in runs) + lost)
            self._count_from(part, max(each.header.marks[part].start for each in segments))

    def _count_from(self, part: PartName, start: int) -> None:
        mark = next(each.header.marks[part] for each in self._segments if each.header.ordinal >= start)
        self._floors[part] = Mark(mark.first, mark.offset, start)

    def _fetch(self, segment: Segment) -> bytes:
        data = self._files.read(segment.name)
        if self._life is None and not data.startswith(encode_segment_header(segment.header)[0]):
            raise FileNotFoundError(errno.ENOENT, "the segment was replaced meanwhile", segment.name)
        return data

    def extent(self, part: PartName) -> Extent:
        floor, end = self._floors[part], self._ends[part]
        return Extent(floor.first, end.first, end.offset - floor.offset, part in self._damage)

    def read(self, part: PartName, after: int, before: int | None = None) -> Iterator[Batch]:
        """See `LogHome.read`. It goes segment by segment, and gives no record from `before` on.

        A drop may join a segment that was read with one that was not. Each record still comes once.
        """
        if part in self._damage:
            raise self._damage[part]
        end, looks = self._ends[part].first, 0
        if end <= after:
            raise CorruptLog(
                self.where, 0, f"its {part} end with record {end - 1}; an epoch was taken after record {after}"
            )
        while after + 1 < (before or end):
            with self._lock, self._errors("get"):
                span = next((each for each in self._holding(part) if each.ends[part].first > after + 1), None)
                if (first := self._floors[part].first) > after + 1 or span is None:
                    raise CorruptLog(self.where, 0, f"its {part} begin with record {first}; {after + 1} is needed")
                try:
                    contents = self._kept_effects(span, part) or self._contents(span)
                except FileNotFoundError:
                    if self._life is not None or (looks := looks + 1) > _LOOKS_MAX:
                        raise
                    self._look()
                    continue
            for run in self._runs(span, contents(), part):
                if (batch := batch_of(run, after, before)) is not None:
                    yield batch
            after = span.ends[part].first - 1
        if part is PartName.EFFECTS:
            self._verified, self._verified_room = {}, 0  # a start reads them last

    def beginnings(self, part: PartName) -> list[int]:
        """The number of a part's first record in each segment that has some."""
        return [each.segment.header.marks[part].first for each in self._holding(part)]

    def _spans(self) -> Iterator[_Span]:
        for segment, following in pairwise([*self._segments, None]):
            assert segment is not None, "only the last one is None"
            yield _Span(segment, following, [*self._ends] if following is None else following.header.marks)

    def _holding(self, part: PartName) -> Iterator[_Span]:
        start = self._floors[part].start
        return (each for each in self._spans() if each.segment.header.ordinal >= start and each.size(part))

    def _contents(self, span: _Span) -> Callable[[], Contents]:
        """Fetch a segment. The caller holds the lock, and decodes it without."""
        if span.following is None and (newest := self._newest) is not None:
            return lambda: newest
        (segment, following, _), verified = span, self._verified
        if (known := verified.get((segment, following))) is not None:
            return lambda: known
        data, size = self._fetch(segment), self._end.size
        keeps = following is not None and len(data) <= self._verified_room
        self._verified_room -= keeps * len(data)

        def decode() -> Contents:
            found = contents_of(data, segment, size, following, f"{self.where}/{segment.name}")
            if keeps:
                verified[segment, following] = found
            return found

        return decode

    def _kept_effects(self, span: _Span, part: PartName) -> Callable[[], Contents] | None:
        """Give them away once, so that a start need not verify a segment twice. The caller holds the lock."""
        if part is not PartName.EFFECTS or self._effects is None or self._effects[0] != span.segment:
            return None
        (_, kept), self._effects = self._effects, None
        behind = span.following and (span.following.header.size, span.following.header.chain)
        return (lambda: kept) if behind == (kept.end.size, kept.end.chain) else None

    def _runs(self, span: _Span, contents: Contents, part: PartName) -> Iterator[Stretch]:
        name, header, _ = span.segment
        return runs_of(contents, part, header.marks[part].first, span.ends[part].first, f"{self.where}/{name}")

    # --- writing ------------------------------------------------------------------------------------------------------

    def write(self, runs: Mapping[PartName, Stretch], *, sync: bool) -> None:
        """See `LogHome.write`. Raises `LogPoisoned`."""
        if runs:
            self._unsynced.append(runs)
        try:
            self._files.space.anew(self.where, lambda: self._attempt(sync=sync))
            if self._owner is not None and sync:
                self._files.space.anew(self.where, self._owner.check)
        except FileExistsError as error:
            raise self._overtaken() from error
        except (OSError, StoreError) as error:
            raise self._poisoned(error) from error

    def write_at_once(self, runs: Mapping[PartName, Stretch]) -> bool:
        if self._fault is not None or not self._fits(runs):
            return False
        try:
            self._append(self._tidying, runs)
        except OSError as error:
            self._fault = error
            return False
        self._unsynced.append(runs)
        return True

    def _attempt(self, *, sync: bool) -> None:
        try:
            self._write(sync=sync)
        except OSError:
            self._writes_as, self._written = None, []
            if self._owner is not None:
                self._owner.check()  # a zombie begins no further segment
            raise

    def _write(self, *, sync: bool) -> None:
        if (fault := self._fault) is not None:
            self._fault = None
            raise fault
        while len(self._written) < len(self._unsynced):
            runs = self._unsynced[len(self._written)]
            if self._fits(runs):
                self._append(self._files, runs)
            else:
                self._before_append()
                self._sync()
                self._tidying.close()  # `write_at_once` must not keep a file open that may be dropped
                self._begin_segment(runs)
        if sync:
            self._sync()

    def _fits(self, runs: Mapping[PartName, Stretch]) -> bool:
        """Whether the newest segment takes these records."""
        if self._writes_as is None or self._writes_as != self._life or True in [run.anew for run in runs.values()]:
            return False
        inputs = self._ends[PartName.INPUTS].offset - self._segments[-1].header.marks[PartName.INPUTS].offset
        size = (self._written[-1] if self._written else self._end).size
        return size < self._segment_bytes and inputs < self._input_bytes

    @staticmethod
    def _before_append() -> None:
        """For a batch in the newest segment, and for the first one of a new segment."""
        fp("log.before_append")

    def _append(self, files: Files, runs: Mapping[PartName, Stretch]) -> None:
        self._before_append()
        end = self._written[-1] if self._written else self._end
        batch, new_end = encode_batch(end, encode_runs(runs), self._now(), synced=not self._written)
        files.append(self._segments[-1].name, batch, end.size)
        self._written.append(new_end)

    def _sync(self) -> None:
        if self._written:
            fp("log.before_sync")
            self._files.sync(self._segments[-1].name)
            fp("log.after_sync")
            self._durable(len(self._written), self._written[-1])

    def _durable(self, batches: int, end: End) -> None:
        with self._lock:
            for runs in self._unsynced[:batches]:
                for part, run in runs.items():
                    self._ends[part] = Mark(run.first + run.records_count, self._ends[part].offset + len(run.data))
            self._end, self._newest = end, None
        self._unsynced, self._written = self._unsynced[batches:], []

    def _begin_segment(self, runs: Mapping[PartName, Stretch]) -> None:
        life, ordinal = self._life, self._ordinal + 1
        assert life is not None, "begin comes first"
        assert self._identity is not None, "it is not only read"
        marks = [Mark(end.first, end.offset, floor.start) for end, floor in zip(self._ends, self._floors, strict=True)]
        anew = [part for part, run in runs.items() if run.anew]
        for part in anew:
            marks[part] = Mark(runs[part].first, marks[part].offset, ordinal)
        header = SegmentHeader(
            kind=KIND,
            cluster=self._identity.cluster,
            participant=self._identity.participant,
            incarnation=life.incarnation,
            session=life.session,
            ordinal=ordinal,
            first=self._end.next,
            chain=self._end.chain,
            size=self._end.size,
            marks=tuple(marks),
        )
        head, start = encode_segment_header(header)
        batch, end = encode_batch(start, encode_runs(runs), self._now())
        fp("log.before_rotate")
        self._files.create(segment_name(ordinal), head + batch)
        fp("log.after_rotate")
        with self._lock:
            if (found := self._newest) is not None:
                only = tuple(found.runs[part] if part is PartName.EFFECTS else [] for part in PartName)
                self._effects = self._segments[-1], found._replace(runs=only)
            self._segments.append(Segment(segment_name(ordinal), header, start))
            self._durable(1, end)
            for part in anew:
                self._floors[part] = marks[part]
                self._damage.pop(part, None)
        self._writes_as = life

    @property
    def _ordinal(self) -> int:
        return self._segments[-1].header.ordinal if self._segments else 0

    def _overtaken(self) -> StoreError | FencedError:
        """The error if the segment that we were about to begin exists already.

        Either the next process has made it, or the process before us did so as its last act.
        """
        where = f"{self.where}/{segment_name(self._ordinal + 1)}"
        if self._owner is None:
            return FencedError(f"{where}: somebody else has begun it; this life of the participant is over")
        why = "an earlier life wrote it in this very moment, before it was stopped; start again"
        return LogPoisoned("put", where, why, definite=False)

    def _poisoned(self, error: OSError | StoreError) -> LogPoisoned:
        path = f"{self.where}/{segment_name(self._ordinal)}"
        found = store_error("put", path, error) if isinstance(error, OSError) else error
        return LogPoisoned(
            "put",
            path,
            f"{found.reason}; what was written last may be lost, nothing is acknowledged any more, the participant must end",
            errno_name=found.errno_name,
            definite=False,
        )

    # --- dropping -----------------------------------------------------------------------------------------------------

    def drop(self, part: PartName, before: int) -> None:
        """See `LogHome.drop`. The newest segment always stays. What fails is done the next time."""
        with self._dropping, self._errors("delete"):
            self._check_owner()
            with self._lock:
                self._verified, self._verified_room = {}, 0
                sealed = list(self._spans())[:-1]
                start = self._floors[part].start
                for span in sealed:
                    if span.segment.header.ordinal >= start:
                        if span.ends[part].first > before:
                            break
                        start = span.segment.header.ordinal + 1
                if sealed:
                    self._count_from(part, start)
                starts = [floor.start for floor in self._floors]
            self._remove_leftovers()
            damage = None
            for spans in self._to_write_again(sealed, starts):
                try:
                    self._write_again(spans, starts)
                except CorruptLog as error:
                    damage = error  # later segments need not stay for that
            self._remove_leftovers()
            if damage is not None:
                raise damage

    def _remove_leftovers(self) -> None:
        if self._leftovers:
            self._tidying.remove(())  # what stands for them must be durable first
            self._tidying.remove(self._leftovers)
            self._leftovers = []

    def _to_write_again(self, sealed: list[_Span], starts: list[int]) -> list[list[_Span]]:
        """The segments that have dropped records, each list with those that become one."""
        groups: list[list[_Span]] = []
        group: list[_Span] = []
        size = 0
        for span in sealed:
            kept = sum(span.size(part) for part in PartName if span.segment.header.ordinal >= starts[part])
            stale = kept < sum(map(span.size, PartName))
            if not stale or (size and size + kept > self._input_bytes // 16):
                group, size = [], 0
            group.append(span)
            size += kept
            if stale and not (groups and groups[-1] is group):
                groups.append(group)
        return groups

    def _write_again(self, spans: list[_Span], starts: list[int]) -> None:
        first, last = spans[0].segment, spans[-1].segment
        marks, runs = [], []
        kept = [[each for each in spans if each.segment.header.ordinal >= start] for start in starts]
        for part, start in zip(PartName, starts, strict=True):
            mark = (kept[part] or spans[-1:])[0].segment.header.marks[part]
            marks.append(Mark(mark.first, mark.offset, start))
        for span in spans:
            if parts := [part for part in PartName if span.segment.header.ordinal >= starts[part] and span.size(part)]:
                with self._lock:
                    fetched = self._contents(span)
                contents = fetched()
                runs += [{part: run} for part in parts for run in self._runs(span, contents, part)]
        header = msgspec.structs.replace(
            first.header, ordinal=last.header.ordinal, since=oldest_in(first.header), marks=tuple(marks)
        )
        head, beginning = encode_segment_header(header)
        data, end = [head], beginning
        for each in runs or [{}]:
            batch, end = encode_batch(end, encode_runs(each), self._now())
            data.append(batch)
        assert self._life is not None, "begin comes first"
        draft = f"{last.name}.{self._life.session}{_DRAFT}"
        self._leftovers.append(draft)
        self._tidying.create(draft, b"".join(data))
        # The next process may need what is dropped here. If it comes after this look, it deletes the draft.
        self._check_owner()
        fp("log.before_truncate")
        with self._lock:
            self._tidying.rename(draft, last.name)
            at = self._segments.index(first)
            self._segments[at : at + len(spans)] = [Segment(last.name, header, beginning)]
        self._leftovers.remove(draft)
        self._tidying.remove(())
        self._leftovers += [each.segment.name for each in spans[:-1]]

    def _check_owner(self) -> None:
        if self._owner is not None:
            self._owner.check()

    @contextmanager
    def _errors(self, operation: str) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise store_error(operation, self.where, error) from error

    def close(self) -> None:
        with self._dropping:
            self._files.close()
            self._tidying.close()
