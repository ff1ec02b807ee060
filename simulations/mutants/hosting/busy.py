"""Mutants of failure detection for a participant whose event loop is blocked and whose watchdog sends heartbeats."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.leases import Leases
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from coordinator.leader.leases import Lease
    from protocol.ids import Instant
    from simulations.world.patcher import Patcher

_busy = Leases.busy


@mutant("busy-unheard", caught_by="I43", blocked=True)
def unheard(patcher: Patcher) -> None:
    """The leader ignores watchdogs."""
    patcher.method(Leases, "busy", lambda _: lambda self, lease, now: None)


@mutant("busy-needs-connection", caught_by="I43", blocked=True)
def needs_connection(patcher: Patcher) -> None:
    """A watchdog counts only while its participant is connected."""

    def busy(self: Leases, lease: Lease, now: Instant) -> None:
        if lease.connection is not None:
            _busy(self, lease, now)

    patcher.method(Leases, "busy", lambda _: busy)


@mutant("busy-newcomer-hurried", caught_by="I43", blocked=True)
def newcomer_hurried(patcher: Patcher) -> None:
    """A blocked participant that is joining gets no extra time to accept the topology."""

    def busy(self: Leases, lease: Lease, now: Instant) -> None:
        since = self.topology_since
        _busy(self, lease, now)
        self.topology_since = since

    patcher.method(Leases, "busy", lambda _: busy)


@mutant("busy-for-ever", caught_by="I43", blocked=True)
def for_ever(patcher: Patcher) -> None:
    """One watchdog heartbeat extends the lease indefinitely."""

    def busy(self: Leases, lease: Lease, now: Instant) -> None:
        _busy(self, lease, now)
        lease.grace_ns = 1 << 60

    patcher.method(Leases, "busy", lambda _: busy)
