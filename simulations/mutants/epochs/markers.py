"""Mutants of deferred markers (`protocol.snapshot.idle_channels`).

A channel with nothing unacknowledged is idle. Its snapshot marker is sent only if another message follows during the
epoch; otherwise the leader tells the receiver not to wait for it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from participant.machine.cuts import Cuts
from participant.machine.positions import ChannelPositions
from participant.machine.router import Router
from protocol.snapshot.chandy_lamport import ChannelClosed, SnapshotMachine
from protocol.snapshot.idle_channels import MarkedChannels
from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.world.event_queue import MS

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("always-idle", caught_by="I1 I60", markers="in-use")
def always_idle(patcher: Patcher) -> None:
    """A channel with unacknowledged messages counts as idle."""
    patcher.method(ChannelPositions, "in_use", lambda _: lambda self: frozenset())


@mutant("deferred-never-sent", caught_by="I1 I2", markers="in-use")
def never_ahead(patcher: Patcher) -> None:
    """A message is sent without the deferred marker."""
    patcher.method(Cuts, "_mark_ahead", lambda _: lambda self, now, peer, out: None)


@mutant("idle-is-empty", caught_by="I1", markers="in-use", faults=(), world={**setups.BUSY, "tick_ns": 200 * MS})
def idle_is_empty(patcher: Patcher) -> None:
    """Messages recorded on an idle channel are dropped."""
    patcher.method(
        SnapshotMachine,
        "_channels_idle",
        lambda idle: lambda *args: tuple(effect for effect in idle(*args) if not isinstance(effect, ChannelClosed)),
    )


@mutant("idle-too-early", caught_by="I60", markers="in-use")
def word_early(patcher: Patcher) -> None:
    """Channels are declared idle before all members have taken their cut."""

    def make(tell: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: MarkedChannels, member: str, targets: Any) -> Any:  # noqa: ANN401 - mirrors the patched method
            self._unreported &= {member}
            return tell(self, member, targets)

        return mutated

    patcher.method(MarkedChannels, "report", make)


@mutant(
    "deferred-overwritten",
    caught_by="I1 I2",
    markers="in-use",
    faults=(),
    world={**setups.OVERLAPPING, "tick_ns": 200 * MS},
)
def overlap_forgets(patcher: Patcher) -> None:
    """A new epoch drops the deferred markers of an open one."""
    patcher.method(
        SnapshotMachine, "_defer", lambda defer: lambda self, *args: self._deferred.clear() or defer(self, *args)
    )


@mutant("deferred-unlogged", caught_by="I31", markers="in-use", **setups.TURNS)
def unlogged(patcher: Patcher) -> None:
    """A turn is logged before the marker ahead of its message."""
    patcher.method(Router, "mark_ahead", lambda _: lambda self, deliveries, out: None)
