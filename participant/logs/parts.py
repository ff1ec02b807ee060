"""The three parts of a participant's log, and the interface of its storage backend.

Inputs, turns and steps share one log. Each part has its own record numbers and truncation rules. Write order is shared:
if a record survives a crash, so does every record written before it, in any part.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from participant.logs.segment import Batch


class PartName(IntEnum):
    """A part of the log. The values are stored."""

    INPUTS = 0
    TURNS = 1
    EFFECTS = 2

    def __str__(self) -> str:
        return self.name.lower()


class WriterId(NamedTuple):
    """One process of a participant, by incarnation and session. Newer ones compare greater."""

    incarnation: int
    session: int


class RecordRun(NamedTuple):
    """Consecutive records of one part."""

    first: int
    """Number of the first one."""
    records_count: int
    data: bytes
    """The concatenated records, each one msgpack value."""
    resets: bool = False
    """Whether the part restarts with these records, which invalidates all older ones regardless of number."""


class Extent(msgspec.Struct, frozen=True, gc=False):
    """The range of records in a part."""

    first: int = 1
    next: int = 1
    """The number after the last record."""
    size: int = 0
    """Total size in bytes."""
    damaged: bool = False
    """Some of the newest cannot be read, so `next` is not known for sure."""


@runtime_checkable
class WritesAtOnce(Protocol):
    """A backend for which a short unsynced write is cheaper than a round trip to a worker thread."""

    def write_at_once(self, runs: Mapping[PartName, RecordRun]) -> bool:
        """Write without syncing, on the event loop. If that would block or fails, return False; then call `write`."""
        ...


class LogBackend(Protocol):
    """A log's storage backend: `LogFiles` for a folder, or `LogRows` for PostgreSQL.

    All methods except `extent` block and may raise `StoreError`. Only one thread at a time calls `write`, but other
    methods may run concurrently with it.
    """

    where: str
    """The location, for error messages."""

    def open(self) -> None:
        """Discover the existing records. A previous process may still append. Does nothing after `begin`."""
        ...

    def begin(self, writer_id: WriterId) -> None:
        """Become the writer: fence earlier processes and make the existing records durable.

        The same process may call this again, even with one of its own earlier identities.

        Raises:
            FencedError: A newer process is the writer.
        """
        ...

    def extent(self, part: PartName) -> Extent:
        """Return the range of records in a part."""
        ...

    def read(self, part: PartName, after: int) -> Iterator[Batch]:
        """The records after this number, in order. The first batch may begin earlier.

        Raises:
            CorruptLog: Some of them are damaged or gone, or the part ends before `after`.
        """
        ...

    def write(self, runs: Mapping[PartName, RecordRun], *, sync: bool) -> None:
        """Append atomically. The records survive a process crash; with `sync`, they and all earlier ones are durable.

        Raises:
            FencedError: Another process is the writer. Nothing of these records may be acknowledged.
        """
        ...

    def drop(self, part: PartName, before: int) -> None:
        """Allow deletion of the records below this number, and of those that `RecordRun.resets` has invalidated.

        Raises:
            FencedError: Another process is the writer.
        """
        ...

    def close(self) -> None:
        """Close files and connections."""
        ...
