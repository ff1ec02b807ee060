"""What workers report about their sources, and the names that commands need to address a source's reader agents."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

READER_KIND_PREFIX: Final = "source."
SKIP_TYPE: Final = "source.skip"
"""The message that lets a stopped reader skip deleted records."""
RECEIVED_TYPE: Final = "source.received"
"""The input that holds a queue's raw record. Its field ``agent`` says where the record was routed."""
SPLITS_LISTED_MAX: Final = 512
"""Splits in one heartbeat, which keeps it well below the size limit of a control message."""

SplitState: TypeAlias = Literal["starting", "reading", "paused", "unavailable", "stopped", "fork"]


class SplitStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of one split: a partition, a stream or a queue."""

    source: str
    split: str
    """Empty if the source has not listed its splits."""
    agent: str
    """The reader agent, whose state is the position."""
    state: SplitState
    position: str = ""
    """Everything up to here was read."""
    offset: int | None = None
    """In a log: the position as a number, counting records from 0."""
    records: int = 0
    """Records that were read."""
    lag: int | None = None
    """Records that wait in the broker, if it can tell."""
    detail: str = ""
    """Why it is not reading."""
    risk: str = ""
    """Why its broker may have dropped records."""
