"""Merges the runs of a key table, and removes what is replaced, deleted or expired.

The work is done by generators, so that a driver can run it in slices. They never read the store: a driver that is
yielded a `Block` sends back that block's bytes.
"""

from __future__ import annotations

from collections import Counter
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Final, TypeAlias

from participant.snapshots.keys.runs import BLOCK_HEADER_BYTES, ROWS_PER_STEP, ReplyLocation, RunWriter, is_small
from participant.snapshots.keys.table import Segment
from protocol.epochs.key_runs import DEPARTED_OWNER, FOLLOWERS_MAX, KEY_BIT, UNKNOWN_OWNER
from protocol.limits import KEY_RUN_ROWS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Sequence

    from participant.snapshots.keys.runs import Block, SortedRun
    from participant.snapshots.keys.table import KeyTable
    from participant.snapshots.packing import EncodingLimits
    from participant.snapshots.scratch import NewScratch
    from protocol.epochs.key_runs import Row

Steps: TypeAlias = "Generator[Block | None, bytes | None]"

_GROWTH: Final = 3
"""A run is merged when the newer ones have this many times its rows, so each row is rewritten O(log n) times."""
_OWNERLESS: Final = (UNKNOWN_OWNER, DEPARTED_OWNER)
_message: Final = attrgetter("message")


def due_for_merge(runs: Sequence[Segment]) -> Sequence[Segment]:
    """Return adjacent segments that should be merged, or none."""
    sizes = [max(1, segment.run.count) for segment in runs]
    for start, size in enumerate(sizes):
        end = start + 1
        newer = 0
        while end < len(sizes) and size + newer + sizes[end] <= KEY_RUN_ROWS_MAX:
            newer += sizes[end]
            end += 1
        if newer >= _GROWTH * size:
            return runs[start:end]
    return ()


class Compactor:
    """Compacts one table, which may be used between any two steps."""

    def __init__(self, table: KeyTable, new_scratch: NewScratch, limits: EncodingLimits) -> None:
        self._table = table
        self._new_scratch = new_scratch
        self._limits = limits

    def merge(self, segments: Sequence[Segment]) -> Steps:
        """Replace adjacent runs by one."""
        is_oldest = segments[0] is self._table.segments[0]
        scan = _Scan(self._table, segments, None)
        run = yield from self._rewrite(scan)
        forgotten = () if is_oldest else (owner for segment in segments for owner in segment.forgotten)
        self._table.replace(segments, Segment(run, forgotten, counts=scan.counts))

    def sweep(self, runs: Sequence[Segment], keeps: Callable[[Row], bool] | None, *, thorough: bool = False) -> Steps:
        """Apply all deletions, and drop the rows that fail `keeps`. Runs that lose nothing are not rewritten.

        Args:
            runs: The oldest segments of the table.
            keeps: The retention rule, or None to keep all rows.
            thorough: Leave no unreferenced reply in any block.
        """
        # Go from old to new: a segment's `forgotten` can be cleared only after all older segments have applied it.
        for segment in runs:
            if segment not in self._table.segments:
                return
            scan = _Scan(self._table, (segment,), keeps)
            run = yield from self._rewrite(scan, thorough=thorough)
            counts = segment.counts if run is segment.run else scan.counts
            changed = run is not segment.run or segment.forgotten or segment.departed
            if changed and not self._table.replace((segment,), Segment(run, counts=counts)):
                return

    def _rewrite(self, scan: _Scan, *, thorough: bool = False) -> Generator[Block | None, bytes | None, SortedRun]:
        live_bytes: Counter[int] = Counter()
        for row in scan.rows():
            if row is None:
                yield None
            elif row.size:
                live_bytes[row.block] += row.size

        wasteful = set(scan.with_forgotten)
        for number, block in enumerate(scan.blocks):
            dead_bytes = block.size - BLOCK_HEADER_BYTES - live_bytes[number]
            if dead_bytes > (0 if thorough else live_bytes[number]):
                wasteful.add(number)
        if len(scan.segments) == 1 and not (scan.changed or wasteful):
            return scan.segments[0].run

        # Rows reference their blocks in random order, so copy the blocks to repack into a file first.
        copies = self._new_scratch()
        copied: dict[int, tuple[int, int]] = {}
        for number in sorted(live_bytes):
            block = scan.blocks[number]
            if number in wasteful or is_small(block.size, self._limits):
                data = block.local() or (yield block)
                assert data is not None, "the driver sends the block"
                copied[number] = copies.size, len(data)
                copies.append(data)
                yield None

        writer = RunWriter(self._new_scratch, self._limits, spill=True)
        for row in scan.rows():
            if row is None:
                yield None
            elif not row.size:
                writer.add(row)
            elif row.block not in copied:
                writer.add(row, ReplyLocation(scan.blocks[row.block], row.offset, row.size))
            else:
                start, size = copied[row.block]
                start += row.offset
                is_lost = row.offset >= size
                writer.add(row, None if is_lost else writer.add_entry(copies.read(start, start + row.size)))
        return writer.finish()


class _Scan:
    """Iterates, repeatably, over the rows that survive in some adjacent runs."""

    def __init__(self, table: KeyTable, segments: Sequence[Segment], keeps: Callable[[Row], bool] | None) -> None:
        self.segments = segments
        self.counts = table.counts
        """The `Row.followers` of the yielded rows refer to these counters."""
        self._keeps = keeps
        self._is_oldest = segments[0] is table.segments[0]
        self._first = table.segments.index(segments[0])
        self._forgotten_at = {
            owner: position for position, segment in enumerate(table.segments) for owner in segment.forgotten
        }
        """Owner -> the position in the table below which its replies are deleted."""
        self.blocks = [block for segment in segments for block in segment.run.blocks]
        """The `Row.block` of the yielded rows indexes this list."""
        self.with_forgotten: set[int] = set()
        """Blocks with replies of forgotten agents."""
        self.changed = False
        """Whether a row was changed or dropped."""

    def rows(self) -> Iterator[Row | None]:
        """Yield the rows in order, and None after each small step."""
        # The merge is stable, so the newest row of each message comes first.
        newest_first = map(self._rows_of, reversed(range(len(self.segments))))
        for number, (message, group) in enumerate(groupby(merge(*newest_first, key=_message), _message), 1):
            versions = list(group)
            has_replaced = len(versions) > 1
            for row in _newest(versions) if has_replaced else versions:
                # A row with neither key nor reply exists only to hide an older reply.
                is_needed = row.size or message[0] & KEY_BIT or not (has_replaced or self._is_oldest)
                if is_needed and (self._keeps is None or self._keeps(row)):
                    yield row
                else:
                    self.changed = True
            if number % ROWS_PER_STEP == 0:
                yield None

    def _rows_of(self, index: int) -> Iterator[Row]:
        segment = self.segments[index]
        first_block = sum(len(older.run.blocks) for older in self.segments[:index])
        any_departed = bool(segment.departed)
        since = self.counts.minus(segment.counts)
        for row in segment.run.rows():
            row.followers = min(row.followers + (since.forwarded if row.forwarded else since.direct), FOLLOWERS_MAX)
            row.block += first_block
            if row.size and self._forgotten_at.get(row.owner, 0) > self._first + index:
                self.with_forgotten.add(row.block)
                row.size = 0
                self.changed = True
            if any_departed and segment.has_departed(row.owner):
                row.owner = DEPARTED_OWNER
                row.size = 0
                self.changed = True
            yield row


def _newest(versions: list[Row]) -> list[Row]:
    """Of one message's rows, newest first, return the newest for each owner."""
    by_owner = {row.owner: row for row in reversed(versions)}
    rows = [row for row in by_owner.values() if row.owner not in _OWNERLESS] or list(by_owner.values())
    # Copies from different hosts differ in age. The key must last as long as the youngest would have.
    for row in rows:
        row.at = max(version.at for version in versions)
        row.followers = min(version.followers for version in versions)
    return rows
