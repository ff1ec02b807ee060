"""Mutants of effect leases, which stop a partitioned host from starting steps before others take over its agents."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.effect_leases import EffectLeases
from participant.machine.lease import EffectLease
from participant.runtime.shared import lease
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("lease-never-ends", caught_by="I29 I46", **setups.CUT_OFF)
def never_ends(patcher: Patcher) -> None:
    """A partitioned host's lease never expires."""
    patcher.method(EffectLease, "holds", lambda _: lambda self, now: True)


@mutant("fence-unseen", caught_by="I29 I46", **setups.CUT_OFF)
def fence_unseen(patcher: Patcher) -> None:
    """A lease is renewed although the store is fenced for a later incarnation."""
    patcher.method(lease, "is_fenced", lambda _: lambda store, incarnation: False)


@mutant("always-lenient", caught_by="I29 I46", **setups.CUT_OFF)
def always_lenient(patcher: Patcher) -> None:
    """Steps continue without leader or store although takeover is enabled."""
    patcher.method(EffectLeases, "rule", lambda _: property(lambda self: "lenient"))


@mutant("lease-not-outwaited", caught_by="I29 I46", **setups.CUT_OFF)
def not_outwaited(patcher: Patcher) -> None:
    """A new host does not wait for the old one's lease.

    A new host asks its resolvers at once.
    """
    patcher.method(EffectLease, "others_left_ns", lambda _: lambda self, now, *, moved: 0)


@mutant("vouched-for-ever", caught_by="I48", **setups.STRAIGHT)
def vouched_for_ever(patcher: Patcher) -> None:
    """The leader's permission for a host to serve clients never expires."""
    patcher.method(EffectLease, "is_session_confirmed", lambda _: lambda self, now: True)


@mutant("old-read-counts", caught_by="I48", **setups.STRAIGHT)
def old_read_counts(patcher: Patcher) -> None:
    """A read of the fence confirms requests that came after it."""

    def was_current(self: EffectLease, at: int, incarnation: int) -> bool:
        return not self.is_superseded(incarnation) and (self.is_session_confirmed(at) or self._read_at >= 0)

    patcher.method(EffectLease, "was_current", lambda _: was_current)
