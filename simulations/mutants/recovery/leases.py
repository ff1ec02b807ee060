"""Planted bugs in effect leases."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.effect_leases import EffectLeases
from participant.machine.lease import EffectLease
from participant.runtime.shared import lease

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def never_ends(patcher: Patcher) -> None:
    """A lease holds for ever."""
    patcher.method(EffectLease, "holds", lambda _: lambda self, now: True)


def fence_unseen(patcher: Patcher) -> None:
    """Any answer of the store renews the lease."""
    patcher.method(lease, "is_fenced", lambda _: lambda store, incarnation: False)


def always_lenient(patcher: Patcher) -> None:
    """Participants go on without an answer, although others take their agents."""
    patcher.method(EffectLeases, "rule", lambda _: property(lambda self: "lenient"))


def not_outwaited(patcher: Patcher) -> None:
    """A new host asks its resolvers at once."""
    patcher.method(EffectLease, "others_left_ns", lambda _: lambda self, now, *, moved: 0)


def vouched_for_ever(patcher: Patcher) -> None:
    """The leader's word to a host never runs out."""
    patcher.method(EffectLease, "is_vouched", lambda _: lambda self, now: True)


def old_read_counts(patcher: Patcher) -> None:
    """One read of the fence confirms all later requests of clients."""

    def was_current(self: EffectLease, at: int, incarnation: int) -> bool:
        return not self.is_superseded(incarnation) and (self.is_vouched(at) or self._read_at >= 0)

    patcher.method(EffectLease, "was_current", lambda _: was_current)
