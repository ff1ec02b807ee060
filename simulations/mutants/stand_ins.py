"""Planted bugs in going on from a lost host's log. The workload `fleet` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.leader.stand_ins import StandIns
from coordinator.ledger import registration
from coordinator.ledger.records import ParticipantRecord
from simulations.storage.local_disk import FolderOfLife

if TYPE_CHECKING:
    from simulations.mutants.planted import Patcher


def not_awaited(patcher: Patcher) -> None:
    """A rollback gives a lost member up while its stand-in starts."""
    patcher.method(StandIns, "expected", lambda _: lambda self, participant: False)


def never_ordered(patcher: Patcher) -> None:
    """Nobody reads the log of a lost host."""
    patcher.method(ParticipantRecord, "log_waits", lambda _: property(lambda self: False))


def writer_unchecked(patcher: Patcher) -> None:
    """The database takes the commits of a host that was replaced."""
    patcher.method(FolderOfLife, "check", lambda _: lambda self: self.look_alive())


def arrival_forgotten(patcher: Patcher) -> None:
    """A process cannot go on if agents were placed on it that its log lacks."""

    def make(has: Any) -> Any:  # noqa: ANN401 - the patched function
        return lambda known, resumption: resumption.resumed == known.resumed and has(known, resumption)

    patcher.method(registration, "_has_its_agents", make)
