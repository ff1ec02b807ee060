"""The parts of a participant's log, and what the log asks of its home.

Input, turns and steps are three parts of one log. Each part numbers its own records, and drops them by its own rules. They
share the order: if a record outlives a crash, so do all that were written before it, of any part.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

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


class Life(NamedTuple):
    """One process of a participant, by incarnation and session. Newer ones compare greater."""

    incarnation: int
    session: int


class Stretch(NamedTuple):
    """Records of one part that follow each other."""

    first: int
    """Number of the first one."""
    records_count: int
    data: bytes
    """One msgpack value for each."""
    anew: bool = False
    """The part begins with these records. Older ones do not count any more, whatever their numbers."""


class Extent(NamedTuple):
    """Which records a part has."""

    first: int = 1
    next: int = 1
    """The number after the last record."""
    size: int = 0
    """Their bytes."""
    damaged: bool = False
    """Some of the newest cannot be read, so `next` is not known for sure."""


@runtime_checkable
class WritesAtOnce(Protocol):
    """A `LogHome` for which a short write without a sync costs less than the way to a thread and back."""

    def write_at_once(self, runs: Mapping[PartName, Stretch]) -> bool:
        """As `LogHome.write` without `sync`, on the event loop. False: that would wait or has failed, so `write` is to follow."""
        ...


class LogHome(Protocol):
    """Where a log is kept. `LogFiles` keeps it in a folder, and `LogRows` in PostgreSQL.

    All methods but `extent` block, and raise `StoreError`. One thread at a time calls `write`; the other methods may run
    beside it.
    """

    where: str
    """For messages."""

    def open(self) -> None:
        """Find out which records there are. An earlier process may still add some. After `begin` this does nothing."""
        ...

    def begin(self, life: Life) -> None:
        """Become the writer. From now on no earlier process gets anything acknowledged, and what is there is durable.

        The same process may call this again, also with an earlier life of its own.

        Raises:
            FencedError: A newer process is the writer.
        """
        ...

    def extent(self, part: PartName) -> Extent:
        """Which records a part has."""
        ...

    def read(self, part: PartName, after: int) -> Iterator[Batch]:
        """The records after this number, in order. The first batch may begin earlier.

        Raises:
            CorruptLog: Some of them are damaged or gone, or the part ends before `after`.
        """
        ...

    def write(self, runs: Mapping[PartName, Stretch], *, sync: bool) -> None:
        """Add these records, all or none. They outlive this process. With `sync`, they and all before them are durable.

        Raises:
            FencedError: Another process is the writer. Nothing of these records may be acknowledged.
        """
        ...

    def drop(self, part: PartName, before: int) -> None:
        """Records below this number are not needed any more. Some may stay. What `Stretch.anew` has replaced goes, too.

        Raises:
            FencedError: Another process is the writer.
        """
        ...

    def close(self) -> None:
        """Close files and connections."""
        ...
