"""Keeps the history in a store small: deletes what is too old or forgotten, and merges small segments.

A new segment is written before those that it replaces are deleted, and a tombstone is deleted after all that it hides.
So the work may end at any point. It then leaves some records twice, which readers show once.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator, Iterator, Sequence
from typing import Final

import msgspec

from protocol.epochs.digests import HISTORY_PREFIX
from protocol.errors import ObjectCorrupt, StoreError
from protocol.history.names import TOMBSTONES, TURNS, Listed, segments_in
from protocol.history.reader import Listing, hidden_by, is_hidden
from protocol.history.records import Line, Links, Turn, encode_turn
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
"""So many segments of about one size become one."""
FULL_BYTES: Final = 4 * MIB
"""A segment of this size is not merged any more. Merging holds the GIL for a time that grows with the size."""
_THIN_BYTES: Final = 2 * KIB
"""The records of smaller blocks are put together, which compresses them and keeps the head short."""
_PURGED_AFTER_US: Final = 600_000_000
_TOMBSTONES_MAX: Final = 32
"""To purge an agent may rewrite many segments. So tombstones wait until one is that old, or they fill so many segments."""


class Tidy(msgspec.Struct, frozen=True, kw_only=True):
    """One pass over the history."""

    now_us: int
    """When the newest epoch began. Time counts from there, so a cluster that stands still loses nothing."""
    keep_us: int
    """0: nothing stays."""
    links: Links
    epoch: int
    """The one that a crash goes back to. It could undo a forgetting that came later."""
    thorough: bool = False
    """Nothing waits for a later pass."""


def tidy(store: ObjectStore, listing: Listing, job: Tidy) -> Iterator[None]:
    """Do a pass. It blocks on the store, and yields between requests. Raises `StoreError`."""
    sizes = list(listing(store, HISTORY_PREFIX))
    oldest = job.now_us - job.keep_us if job.keep_us else 1 << 63
    listed = segments_in(sizes, TURNS)
    for each in listed:
        if each.last < oldest:
            store.delete(each.key)
            yield
    listed = [each for each in listed if each.last >= oldest]
    graves, hidden = yield from _due_tombstones(store, segments_in(sizes, TOMBSTONES), job)
    hashes = set(map(hash_of, hidden))
    # An eighth of the time may be overdue, or the oldest segment would be rewritten in each pass.
    overdue = oldest if job.thorough else oldest - job.keep_us // 8
    damage: ObjectCorrupt | None = None
    for group in _groups(listed):
        yield
        young = all(each.first >= overdue for each in group)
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
    for key in graves:
        store.delete(key)
        yield


def _due_tombstones(
    store: ObjectStore, listed: list[Listed], job: Tidy
) -> Generator[None, None, tuple[list[str], dict[str, tuple[int, int, int]]]]:
    """The segments of tombstones that this pass deals with, and what they hide."""
    if not job.keep_us:
        return [each.key for each in listed], {}
    old = any(each.first < job.now_us - _PURGED_AFTER_US for each in listed)
    found: dict[str, list[Turn]] = {}
    links = [job.links]
    for each in listed if job.thorough or old or len(listed) >= _TOMBSTONES_MAX else ():
        segment = Segment(store, each, whole=True)
        found[each.key] = [turn for block in range(len(segment.spans)) for turn in segment.turns(block)]
        links.append(segment.links)
        yield
    line = Line(links)
    due = {
        key: turns
        for key, turns in found.items()
        if all(each.incarnation < line.newest or each.after < job.epoch for each in turns)
    }
    return list(due), hidden_by((each for turns in due.values() for each in turns), line)


def _groups(listed: list[Listed]) -> Iterator[list[Listed]]:
    """Each segment once: with those that it is merged with, or alone."""
    tiers: defaultdict[int, list[Listed]] = defaultdict(list)
    for each in reversed(listed):
        tiers[-1 if each.size >= FULL_BYTES else (each.size // _THIN_BYTES).bit_length() // 3].append(each)
    for tier, segments in tiers.items():
        if tier < 0 or len(segments) < MERGED_AT:
            yield from ([each] for each in segments)
            continue
        group: list[Listed] = []
        size = 0
        for each in segments:
            if size >= 2 * FULL_BYTES:
                yield group
                group, size = [], 0
            group.append(each)
            size += each.size
        yield group


def _rewrite(
    store: ObjectStore, group: Sequence[Listed], oldest: int, hidden: dict[str, tuple[int, int, int]]
) -> Iterator[None]:
    hashes = set(map(hash_of, hidden))
    blocks: list[Block] = []
    links: Links = {}
    edges, growing = Edges(), OpenBlock()
    seen: set[tuple[int, int, str]] = set()
    read: list[str] = []
    damage: ObjectCorrupt | None = None
    for listed in group:
        yield
        try:
            segment = Segment(store, listed, whole=True)
            whole = segment.blocks()
        except ObjectCorrupt as error:
            damage = error  # it must not keep the others from being merged
            continue
        read.append(listed.key)
        links |= segment.links
        edges.update(segment.edges)
        for block in whole:
            if (
                block.summary
                and len(block.data) >= _THIN_BYTES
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
    for old in read:
        yield
        if old != key:
            store.delete(old)
    if damage is not None:
        raise damage
