"""The collector's jobs in the store, and their outcomes. `coordinator.runtime.collector.work` carries them out."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.retention import Retention


@dataclass(frozen=True, slots=True)
class ListStore:
    """Find all objects that could be garbage. Gives `Listed`."""


@dataclass(frozen=True, slots=True)
class Listed:
    """Keys and temporary files, with their bytes."""

    sizes: Mapping[str, int]


@dataclass(frozen=True, slots=True, kw_only=True)
class Mark:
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


@dataclass(frozen=True, slots=True)
class Repack:
    """Write a pack again with only these chunks. Gives `Done`."""

    pack: str
    live: frozenset[str] = field(repr=False)  # its order differs between processes, and so would a seed's trace
    frees: int


@dataclass(frozen=True, slots=True)
class Garbage:
    """What can go."""

    sizes: Mapping[str, int]
    repacks: tuple[Repack, ...]


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete these. Gives `Done`."""

    keys: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Done:
    """The job is done."""


@dataclass(frozen=True, slots=True)
class Failed:
    """Any job may end so. A change in the store may still happen, at any later time."""

    cause: str


Job: TypeAlias = ListStore | Mark | Delete | Repack
Outcome: TypeAlias = Listed | Garbage | Done | Failed
