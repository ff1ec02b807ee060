"""Plans: how each read of a log was divided into messages. No I/O.

A plan is recorded under the cursor before its read, and holds the cursor after it. So the plans of a split form a
chain, which a reader follows after a rollback, whichever records the broker still has. Every move of the cursor is a
link, also one that passes only transaction markers or deleted records.

A broker deletes records, but never inserts one. So what is read again is a subsequence of a plan's members, and a
record that is no member lies beyond the plan's end. Positions need no order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from cleancut.streams.legacy import count_by_span
from cleancut.streams.records import Chunk, Cursor

Group: TypeAlias = tuple[int | None, list[int | str]]
"""A checksum of a message's agent, and its records' positions. Skipped and unreadable records have no checksum."""


class Plan(msgspec.Struct, frozen=True):
    """How one read was divided into messages."""

    span: int = 0
    """Only in data format 6: see `cleancut.streams.legacy`."""
    groups: bytes = b""
    """Each `Group`, in MessagePack."""
    end: Cursor | None = None
    """Where the next read starts. None in data format 6."""
    incarnation: int = 0
    """When it was recorded, and so when its records were first read. 0 in a proposal, and before data format 8."""

    @classmethod
    def of(cls, groups: Sequence[Group], end: Cursor) -> Plan:
        return cls(groups=msgspec.msgpack.encode(groups), end=end)

    def is_same_read(self, other: Plan) -> bool:
        """Whether both divide the same records in the same way."""
        return (self.span, self.groups, self.end) == (other.span, other.groups, other.end)

    def decoded_groups(self) -> list[Group]:
        """Return the groups. They stay encoded until a read is repeated, which is rare."""
        groups: list[Group] = msgspec.msgpack.decode(self.groups)
        return groups

    def count_in(self, chunk: Chunk) -> tuple[int, bool]:
        """Return how many leading records of a chunk belong to this plan, and whether no member can follow them."""
        records = chunk.records
        if self.end is None:
            return count_by_span(self.span, chunk)
        members = {position for _, positions in self.decoded_groups() for position in positions}
        found = [index for index, record in enumerate(records) if record.position in members]
        count = found[-1] + 1 if found else 0
        has_passed_end = count < len(records) or chunk.end.position == self.end.position
        return count, has_passed_end or len(found) == len(members)
