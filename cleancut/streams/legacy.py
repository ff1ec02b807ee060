"""Follows the plans of data format 6, so that restoring an epoch of that format repeats nothing.

Such a plan is recorded under the position of its first record. It has a *span*, the number of offsets from its first
record to its last, and its members are offsets from the first. A reader looks for one before each read, until it gets
a plan of today's format there. That plan leads into the chain.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from cleancut.streams.records import Chunk, Cursor

if TYPE_CHECKING:
    from collections.abc import Sequence

    from cleancut.streams.plans import Group


def plan_token(prefix: str, chunk: Chunk) -> str:
    """Return the token under which the plan of a read was recorded."""
    return f"{prefix}{chunk.records[0].position}+plan"


def count_by_span(span: int, chunk: Chunk) -> tuple[int, bool]:
    """As `Plan.count_in`."""
    if not chunk.records:
        return 0, False
    last_offset = chunk.records[0].offset + span - 1
    return sum(record.offset <= last_offset for record in chunk.records), chunk.end.offset >= last_offset


def upgraded(groups: Sequence[Group], chunk: Chunk, count: int) -> tuple[list[Group], Cursor]:
    """Return the groups and the end of a plan that covers the first `count` records of a chunk."""
    if not count:
        return [], chunk.end
    records = chunk.records[:count]
    first = records[0].offset
    positions = {record.offset - first: record.position for record in records}
    # A missing record counts by its offset, which is its position in Kafka.
    by_position: list[Group] = [
        (checksum, [positions.get(int(offset), first + int(offset)) for offset in offsets])
        for checksum, offsets in groups
    ]
    end = chunk.end if count == len(chunk.records) else Cursor(records[-1].position, records[-1].offset)
    return by_position, end
