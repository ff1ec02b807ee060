"""History compaction: deletes expired records and those of deleted agents, and merges small segments.

A new segment is written before the ones it replaces are deleted, and a tombstone is deleted after everything it hides.
A crash at any point therefore only leaves duplicate records, which readers deduplicate.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterator, Sequence
from typing import Final

import msgspec

from protocol.epochs.digests import HISTORY_PREFIX
from protocol.errors import ObjectCorrupt, StoreError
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

MERGED_AT: Final = 8
"""Segments of similar size are merged once there are this many."""
FULL_BYTES: Final = 4 * MIB
"""A segment of this size is not merged any more. Merging holds the GIL for a time that grows with the size."""
_SMALL_BLOCK_BYTES: Final = 2 * KIB
"""The records of smaller blocks are put together, which compresses them and keeps the head short."""
_PURGED_AFTER_US: Final = 600_000_000
_TOMBSTONES_MAX: Final = 32
"""Purging an agent may rewrite many segments, so tombstones are batched up to this age or segment count."""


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


def compact(store: ObjectStore, listing: Listing, job: CompactionJob) -> Iterator[None]:
    """Do a pass. It blocks on the store, and yields between requests. Raises `StoreError`."""
    sizes = list(listing(store, HISTORY_PREFIX))
    oldest = job.now_us - job.keep_us if job.keep_us else 1 << 63
    listed = segments_in(sizes, TURNS)
    for segment in listed:
        if segment.last < oldest:
            store.delete(segment.key)
            yield
    listed = [segment for segment in listed if segment.last >= oldest]
    tombstone_keys, hidden = yield from _due_tombstones(store, segments_in(sizes, TOMBSTONES), job)
    hashes = set(map(hash_of, hidden))
    # Allow an eighth of the retention period as slack, or every pass would rewrite the oldest segment.
    overdue = oldest if job.thorough else oldest - job.keep_us // 8
    damage: ObjectCorrupt | None = None
    for group in _groups(listed):
        yield
        young = all(segment.first >= overdue for segment in group)
        try:
            if len(group) > 1 or not young or (hashes and Segment(store, group[0]).blocks_with(hashes)):
                yield from _rewrite(store, group, oldest, hidden)
        except ObjectCorrupt as error:
            damage = error
        except StoreError as error:
            # A merge that deletes nothing can wait until the collector has made room.
            if hashes or not young or error.errno_name not in {"ENOSPC", "EDQUOT"}:
                raise
    if damage is not None:
        raise damage
    for key in tombstone_keys:
        store.delete(key)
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
    store: ObjectStore, group: Sequence[ListedSegment], oldest: int, hidden: dict[str, tuple[int, int, int]]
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
        key, data = encode_segment(TURNS, [blocks[0]._replace(edges=edges), *blocks[1:]], links)
        put_segment(store, key, data)
    # Delete the sources only now that their replacement is durable.
    for old in read:
        yield
        if old != key:
            store.delete(old)
    if damage is not None:
        raise damage
