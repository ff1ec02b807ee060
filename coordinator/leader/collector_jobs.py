"""The collector's jobs in the store, and their outcomes. `coordinator.runtime.collector.work` carries them out."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

import msgspec

from coordinator.retention import Retention
from protocol.history.tidy import Tidy


class ListStore(msgspec.Struct, frozen=True):
    """Find all objects that could be garbage. Gives `Listed`."""


class Listed(msgspec.Struct, frozen=True):
    """Keys and temporary files, with their bytes."""

    sizes: Mapping[str, int]


class Mark(msgspec.Struct, frozen=True, kw_only=True):
    """Find what is listed and not named. Only reads. Gives `Garbage`."""

    listed: Mapping[str, int]
    through: int
    """The newest epoch when the listing ended."""
    kept: Mapping[int, str]
    """Epoch -> digest of its manifest."""
    started_at: Mapping[int, int]
    """Of the kept epochs."""
    retired: frozenset[int]
    """Before, or in this round."""
    uncommitted: frozenset[int]
    """What lies under the manifest's key of these stays, with all that it names."""
    skipped: tuple[tuple[int, int], ...] = ()
    """Runs of numbers that this ledger has never given to an epoch."""
    snapshots: tuple[str, ...]
    """Local snapshots of suspended agents and of sealed epochs."""
    unfinished: bool
    """A sealed epoch may have listed objects that only its missing manifest names."""
    thorough: bool
    """As in `coordinator.leader.events.CollectRequested`."""
    rules: Retention
    """For stored epochs that the ledger has forgotten."""


class Repack(msgspec.Struct, frozen=True):
    """Write a pack again with only these chunks. Gives `Done`."""

    pack: str
    live: frozenset[str]
    frees: int

    def __repr__(self) -> str:
        # The order of the set differs between processes, and so would a seed's trace.
        return f"Repack(pack={self.pack!r}, frees={self.frees})"


class Garbage(msgspec.Struct, frozen=True):
    """What can go."""

    sizes: Mapping[str, int]
    repacks: tuple[Repack, ...]


class Delete(msgspec.Struct, frozen=True):
    """Delete these. Gives `Done`."""

    keys: tuple[str, ...]


class Done(msgspec.Struct, frozen=True):
    """The job is done."""


class Failed(msgspec.Struct, frozen=True):
    """Any job may end so. A change in the store may still happen, at any later time."""

    cause: str


Job: TypeAlias = ListStore | Mark | Delete | Repack | Tidy
Outcome: TypeAlias = Listed | Garbage | Done | Failed
