"""The garbage collector's store jobs and their outcomes. `coordinator.runtime.collector.work` executes them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

import msgspec

from coordinator.retention import Retention
from protocol.history.compaction import CompactionJob


class ListStore(msgspec.Struct, frozen=True):
    """Find all objects that could be garbage. Gives `Listed`."""


class Listed(msgspec.Struct, frozen=True):
    """The size in bytes of every object and temporary file, by key."""

    sizes: Mapping[str, int]


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """Find the listed objects that no kept epoch references. Read-only. Gives `Garbage`."""

    listed: Mapping[str, int]
    through: int
    """The newest epoch when the listing ended."""
    kept: Mapping[int, str]
    """Epoch -> digest of its manifest."""
    started_at: Mapping[int, int]
    """Kept epoch -> its start time."""
    retired: frozenset[int]
    """Epochs that were retired earlier, or will be in this round."""
    uncommitted: frozenset[int]
    """Epochs without a commit. An object under their manifest key is kept, with everything it references."""
    skipped: tuple[tuple[int, int], ...] = ()
    """Ranges of epoch numbers that this ledger never assigned."""
    snapshots: tuple[str, ...]
    """Local snapshots of suspended agents and of sealed epochs."""
    unfinished: bool
    """Some listed objects may be referenced only by a sealed epoch's manifest, which is not stored yet."""
    thorough: bool
    """Repack every pack that has a dead chunk."""
    rules: Retention
    """The retention rules, applied to stored epochs that the ledger no longer lists."""


class Repack(msgspec.Struct, frozen=True):
    """Write a pack again with only these chunks. Gives `Done`."""

    pack: str
    live: frozenset[str]
    frees: int

    def __repr__(self) -> str:
        # The order of the set differs between processes, and so would a seed's trace.
        return f"Repack(pack={self.pack!r}, frees={self.frees})"


class Garbage(msgspec.Struct, frozen=True):
    """The objects to delete (key -> bytes) and the packs to rewrite."""

    sizes: Mapping[str, int]
    repacks: tuple[Repack, ...]
    reminders: tuple[str, ...] = ()
    """Keys to delete after all else has succeeded (`coordinator.runtime.collector.erasures`)."""


class Delete(msgspec.Struct, frozen=True):
    """Delete these. Gives `Done`."""

    keys: tuple[str, ...]


class Done(msgspec.Struct, frozen=True):
    """The job is done."""


class Failed(msgspec.Struct, frozen=True):
    """The job failed. Its writes or deletes may still take effect at any later time."""

    cause: str
    damaged: tuple[int, ...] = ()
    """The kept epochs that cannot be read."""


Job: TypeAlias = ListStore | Mark | Delete | Repack | CompactionJob
Outcome: TypeAlias = Listed | Garbage | Done | Failed
