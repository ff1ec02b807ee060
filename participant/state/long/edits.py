"""Computes and applies diffs of a list or dict for the turn log: ranges of old items to keep, and new items.

Values are given as blocks (small msgpack arrays or maps). Ranges count items, not blocks, because the replaying process
may have different block boundaries.
"""

from __future__ import annotations

from bisect import bisect_right
from itertools import accumulate, compress, count, groupby
from operator import is_not
from typing import Final, TypeAlias

import msgspec

from participant.state.long.blocks import BLOCK_ITEMS, Blocks, into_blocks, is_full, joined_blocks, size_of, split_items

Edit: TypeAlias = tuple[int, int] | bytes
"""Start and end of old items that come next in the new value, or a block of new ones."""

_SMALL_BYTES: Final = 512
"""A value up to this size is logged in full."""
_FEW_BLOCKS: Final = 8
_COMPARED_BLOCKS: Final = 256


def edits_between(before: Blocks, after: Blocks, *, is_map: bool) -> list[Edit]:
    """Return the edits that turn `before` into `after`."""
    if not before or not after or (len(after) == 1 and len(after[0]) <= _SMALL_BYTES):
        return list(after)
    starts = list(accumulate(before.counts, initial=0))
    positions = dict(zip(before, count(), strict=False))
    replaced = bytearray(b"\1" * len(before))
    edits: list[Edit] = []
    at = old = 0
    while at < len(after):
        block = after[at]
        position = old if old < len(before) and before[old] is block else positions.get(block)
        if position is None:
            edits.append(block)
            at += 1
            continue
        ours = after[at : at + _COMPARED_BLOCKS]
        theirs = before[position : position + _COMPARED_BLOCKS]
        same = max(1, next(compress(count(), map(is_not, ours, theirs, strict=False)), min(len(ours), len(theirs))))
        at = at + same
        old = position + same
        replaced[position:old] = bytes(same)
        _keep(edits, starts[position], starts[old])
    if max(len(edits), replaced.count(1)) > max(_FEW_BLOCKS, len(after) // 2):
        return edits  # most of it is new, so the search for single items would not pay
    items: dict[int, bytes] = {}
    for start, block in compress(zip(starts, before, strict=False), replaced):
        items.update(enumerate(split_items(block, is_map=is_map), start))
    return _by_item(edits, items, is_map=is_map)


def _by_item(edits: list[Edit], old: dict[int, bytes], *, is_map: bool) -> list[Edit]:
    """Refine a block-level diff, replacing items that the old blocks already had with references."""
    positions = {item: position for position, item in reversed(old.items())}
    refined: list[Edit] = []
    end = 0
    for edit in edits:
        if not isinstance(edit, bytes):
            end = _keep(refined, *edit)
            continue
        for known, items in groupby(split_items(edit, is_map=is_map), positions.__contains__):
            if not known:
                refined += into_blocks(list(items), is_map=is_map)
                continue
            for item in items:
                position = end if old.get(end) == item else positions[item]
                end = _keep(refined, position, position + 1)
    return refined


def _keep(edits: list[Edit], start: int, end: int) -> int:
    if edits and isinstance(last := edits[-1], tuple) and last[1] == start:
        edits[-1] = last[0], end
    else:
        edits.append((start, end))
    return end


def edited(before: Blocks, edits: list[Edit], *, is_map: bool) -> Blocks:
    """Apply edits.

    Raises:
        msgspec.DecodeError: They name items that the value does not have.
    """
    starts = list(accumulate(before.counts, initial=0))
    blocks: list[bytes] = []
    counts = bytearray()

    def add(block: bytes) -> None:
        size = size_of(block)[0]
        if blocks and counts[-1] + size <= BLOCK_ITEMS and not is_full(blocks[-1]) and not is_full(block):
            block = b"".join(joined_blocks((blocks.pop(), block), is_map=is_map))
            size = size + counts.pop()
        blocks.append(block)
        counts.append(size)

    for edit in edits:
        if isinstance(edit, bytes):
            add(edit)
            continue
        start, end = edit
        if not 0 <= start < end <= starts[-1]:
            raise msgspec.DecodeError(f"the log refers to items {start} to {end} of a value that has {starts[-1]}")
        while start < end:
            first = bisect_right(starts, start) - 1
            last = bisect_right(starts, end) - 1
            if starts[first] == start and first < last:
                add(before[first])
                blocks += before[first + 1 : last]
                counts += before.counts[first + 1 : last]
                start = starts[last]
            else:
                items = split_items(before[first], is_map=is_map)[start - starts[first] : end - starts[first]]
                for block in into_blocks(items, is_map=is_map):
                    add(block)
                start += len(items)
    after = Blocks(blocks)
    after.counts = bytes(counts)
    return after
