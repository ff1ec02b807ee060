"""History compaction: deletes expired records and those of deleted agents, and merges small segments.

A new segment is written before the ones it replaces are deleted, and a tombstone is deleted after everything it hides.
A crash at any point therefore only leaves duplicate records, which readers deduplicate.

Open tasks stay listed at any age. Before records expire, those that the list needs (`protocol.history.open_work`) are
copied into segments of their own. These are reviewed whenever more records expire.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeAlias

import msgspec

from protocol.epochs.digests import HISTORY_PREFIX
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError
from protocol.history.names import TOMBSTONES, TURNS, ListedSegment, segments_in
from protocol.history.reader import Listing, hidden_by, is_hidden
from protocol.history.records import Lineage, Links, Turn, encode_turn
from protocol.history.segments import (
    Block,
    Edges,
    OpenBlock,
    Segment,
    edges_of,
    encode_segment,
    hash_of,
    put_segment,
    turns_in,
)
from protocol.limits import KIB, MIB
from protocol.ports import ObjectStore

if TYPE_CHECKING:
    from protocol.history.open_work import OpenWork

MERGED_AT: Final = 8
"""Segments of similar size are merged once there are this many."""
FULL_BYTES: Final = 4 * MIB
"""A segment of this size is not merged any more. Merging holds the GIL for a time that grows with the size."""
_SMALL_BLOCK_BYTES: Final = 2 * KIB
"""The records of smaller blocks are put together, which compresses them and keeps the head short."""
_PURGED_AFTER_US: Final = 600_000_000
_TOMBSTONES_MAX: Final = 32
"""Purging an agent may rewrite many segments, so tombstones are batched up to this age or segment count."""
_NO_SPACE: Final = frozenset({"ENOSPC", "EDQUOT"})

OpenWorkReader: TypeAlias = Callable[[ObjectStore, int], Generator[None, None, "OpenWork"]]
"""`protocol.offline.open_work.read_open_work`."""


class CompactionJob(msgspec.Struct, frozen=True, kw_only=True):
    """Parameters of one compaction pass."""

    now_us: int
    """Start time of the newest epoch. Age is measured from it, so an idle cluster loses no history."""
    keep_us: int
    """Retention period; 0 deletes everything."""
    links: Links
    epoch: int
    """The epoch that a crash would roll back to. Later agent deletions could still be undone."""
    thorough: bool = False
    """Do all work now instead of deferring some to a later pass."""


def compact(
    store: ObjectStore, listing: Listing, job: CompactionJob, open_work: OpenWorkReader | None = None
) -> Iterator[None]:
    """Do a pass. It blocks on the store, and yields between requests. Raises `StoreError`.

    `open_work` reads the job's epoch. Without it, no task counts as open.
    """
    sizes = list(listing(store, HISTORY_PREFIX))
    expiry = _Expiry(store, job, segments_in(sizes, TURNS))
    damaged_epoch: StoreError | None = None
    try:
        yield from expiry.run(open_work)
    except (ObjectCorrupt, ObjectMissing) as error:
        damaged_epoch = error  # nothing expires without the epoch, but deleted agents must still be purged
    tombstone_keys, hidden = yield from _due_tombstones(store, segments_in(sizes, TOMBSTONES), job)
    hashes = set(map(hash_of, hidden))
    damage: ObjectCorrupt | None = None
    for group in (*([segment] for segment in expiry.kept), *_groups(expiry.others)):
        yield
        kept_at = expiry.kept.get(group[0], 0)
        oldest = 0 if kept_at else expiry.expired_below
        young = all(segment.first >= oldest for segment in group)
        try:
            if len(group) > 1 or not young or (hashes and Segment(store, group[0]).blocks_with(hashes)):
                yield from _rewrite(store, group, oldest, hidden, kept_at)
        except ObjectCorrupt as error:
            damage = error
        except StoreError as error:
            # A merge that deletes nothing can wait until the collector has made room.
            if hashes or not young or error.errno_name not in _NO_SPACE:
                raise
    if damage is not None:
        raise damage
    for key in tombstone_keys:
        store.delete(key)
        yield
    if damaged_epoch is not None:
        raise damaged_epoch


class _Expiry:
    """Copies what open tasks need out of the expired records, and deletes the segments that have no newer ones."""

    def __init__(self, store: ObjectStore, job: CompactionJob, listed: list[ListedSegment]) -> None:
        self._store = store
        self._job = job
        self._oldest = job.now_us - job.keep_us if job.keep_us else 1 << 63
        self._old = [segment for segment in reversed(listed) if segment.first < self._oldest]
        self._links = dict(job.links)
        self.kept: dict[ListedSegment, int] = {}
        """The segments with the copies, each with its `Segment.kept_at`."""
        self.others = listed
        self.expired_below = 0
        """The records of `others` below this number may be deleted."""

    def run(self, open_work: OpenWorkReader | None) -> Iterator[None]:
        copies: dict[ListedSegment, int] = {}
        if self._job.keep_us:
            yield from self._read_heads()
            if not self._is_due():
                return
            if open_work is not None:
                work = yield from open_work(self._store, self._job.epoch)
                copies = yield from self._copy(work)
        written = {segment.key for segment in copies}  # a repeated pass writes the same keys again
        # The oldest go first, or the note that a turn waits could outlast the record of its end.
        yield from self._delete(segment for segment in self._old if segment.key not in written)
        self.others = [segment for segment in self.others if segment.last >= self._oldest]
        self.kept = copies
        self.expired_below = self._oldest

    def _read_heads(self) -> Iterator[None]:
        for listed in self._old:
            # A segment within the slack is not due whatever its head says.
            if listed.last < self._oldest and listed.first < self._overdue():
                with suppress(ObjectCorrupt):  # it expires like any other
                    if kept_at := Segment(self._store, listed).kept_at:
                        self.kept[listed] = kept_at
                yield
        self.others = [segment for segment in self.others if segment not in self.kept]

    def _overdue(self) -> int:
        # Allow an eighth of the retention period as slack, or every pass would read the whole epoch.
        return self._oldest if self._job.thorough else self._oldest - self._job.keep_us // 8

    def _is_due(self) -> bool:
        return any(self.kept.get(segment, segment.first) < self._overdue() for segment in self._old)

    def _copy(self, work: OpenWork) -> Generator[None, None, dict[ListedSegment, int]]:
        from protocol.history.open_work import KeptRecords  # every program loads this module for its job

        sources = yield from self._blocks_of(work)
        line = Lineage([self._links])
        kept = KeptRecords(work)
        for visit in (kept.survey, kept.collect):
            for segment, blocks in sources.values():
                for block in blocks:
                    with suppress(ObjectCorrupt):  # these records are lost already, and readers have said so
                        visit(
                            turn
                            for turn in segment.turns(block)
                            if turn.number < self._oldest and not line.undone(turn)
                        )
                    yield
        try:
            return (yield from self._write(kept.records()))
        except StoreError as error:
            if error.errno_name not in _NO_SPACE:
                raise
        # A shorter retention is the remedy for a full store, so make room first.
        yield from self._delete(segment for segment in self._old if segment not in sources)
        self._old = list(sources)
        return (yield from self._write(kept.records()))

    def _blocks_of(self, work: OpenWork) -> Generator[None, None, dict[ListedSegment, tuple[Segment, list[int]]]]:
        """Find the blocks of the open tasks in the old segments, and learn of those segments' rollbacks."""
        hashes = sorted(set(map(hash_of, work.tasks)))
        sources = {}
        for listed in self._old if hashes else ():
            with suppress(ObjectCorrupt):
                segment = Segment(self._store, listed)
                self._links |= segment.links
                if blocks := segment.blocks_with(hashes):
                    sources[listed] = segment, sorted(blocks)
            yield
        return sources

    def _write(self, records: list[Turn]) -> Generator[None, None, dict[ListedSegment, int]]:
        sizes = []
        blocks: list[Block] = []
        growing = OpenBlock()
        for record in records:
            is_last = record is records[-1]
            if growing.add(record, encode_turn(record)) or is_last:
                # The graph of kinds counts only recent messages.
                blocks.append(growing.sealed()._replace(edges=Edges()))
                growing = OpenBlock()
                if is_last or sum(len(block.data) for block in blocks) >= FULL_BYTES:
                    key, data = encode_segment(TURNS, blocks, self._links, self._oldest)
                    put_segment(self._store, key, data)
                    sizes.append((key, len(data)))
                    blocks = []
                yield
        return dict.fromkeys(segments_in(sizes), self._oldest)

    def _delete(self, segments: Iterable[ListedSegment]) -> Iterator[None]:
        for segment in segments:
            if segment.last < self._oldest:
                self._store.delete(segment.key)
                yield


def _due_tombstones(
    store: ObjectStore, listed: list[ListedSegment], job: CompactionJob
) -> Generator[None, None, tuple[list[str], dict[str, tuple[int, int, int]]]]:
    """The segments of tombstones that this pass deals with, and what they hide."""
    if not job.keep_us:
        return [entry.key for entry in listed], {}
    old = any(entry.first < job.now_us - _PURGED_AFTER_US for entry in listed)
    tombstones: dict[str, list[Turn]] = {}
    links = [job.links]
    if job.thorough or old or len(listed) >= _TOMBSTONES_MAX:
        for entry in listed:
            segment = Segment(store, entry, whole=True)
            tombstones[entry.key] = [turn for block in range(len(segment.spans)) for turn in segment.turns(block)]
            links.append(segment.links)
            yield
    line = Lineage(links)
    due = {
        key: turns
        for key, turns in tombstones.items()
        if all(turn.incarnation < line.newest or turn.after < job.epoch for turn in turns)
    }
    return list(due), hidden_by((turn for turns in due.values() for turn in turns), line)


def _groups(listed: list[ListedSegment]) -> Iterator[list[ListedSegment]]:
    """Partition the segments into merge groups. A segment that is not merged forms its own group."""
    tiers: defaultdict[int, list[ListedSegment]] = defaultdict(list)
    for segment in reversed(listed):
        tiers[-1 if segment.size >= FULL_BYTES else (segment.size // _SMALL_BLOCK_BYTES).bit_length() // 3].append(
            segment
        )
    for tier, segments in tiers.items():
        if tier < 0 or len(segments) < MERGED_AT:
            yield from ([segment] for segment in segments)
            continue
        group: list[ListedSegment] = []
        size = 0
        for segment in segments:
            if size >= 2 * FULL_BYTES:
                yield group
                group = []
                size = 0
            group.append(segment)
            size += segment.size
        yield group


def _rewrite(
    store: ObjectStore,
    group: Sequence[ListedSegment],
    oldest: int,
    hidden: dict[str, tuple[int, int, int]],
    kept_at: int,
) -> Iterator[None]:
    hashes = set(map(hash_of, hidden))
    blocks: list[Block] = []
    links: Links = {}
    edges = Edges()
    growing = OpenBlock()
    seen: set[tuple[int, int, str]] = set()
    read: list[str] = []
    damage: ObjectCorrupt | None = None
    for listed in group:
        yield
        try:
            segment = Segment(store, listed, whole=True)
            old_blocks = segment.blocks()
        except ObjectCorrupt as error:
            damage = error  # it must not keep the others from being merged
            continue
        read.append(listed.key)
        links |= segment.links
        edges.update(segment.edges)
        for block in old_blocks:
            if (
                block.summary
                and len(block.data) >= _SMALL_BLOCK_BYTES
                and block.first >= oldest
                and hashes.isdisjoint(block.hashes)
            ):
                blocks.append(block)
                continue
            turns = turns_in(block.data, listed.key)
            edges.subtract(edges_of(turns))
            for turn in turns:
                name = turn.incarnation, turn.number, turn.message.target
                if turn.number >= oldest and name not in seen and not is_hidden(turn, hidden):
                    seen.add(name)
                    if growing.add(turn, encode_turn(turn)):
                        blocks.append(growing.sealed())
                        growing = OpenBlock()
            yield
    if growing.records:
        blocks.append(growing.sealed())
    key = ""
    if blocks:
        edges.update(blocks[0].edges)
        key, data = encode_segment(TURNS, [blocks[0]._replace(edges=edges), *blocks[1:]], links, kept_at)
        put_segment(store, key, data)
    # Delete the sources only now that their replacement is durable.
    for old in read:
        yield
        if old != key:
            store.delete(old)
    if damage is not None:
        raise damage
