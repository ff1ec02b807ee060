"""Mutants of failure detection. The workload `routine` catches the impatient ones, and `one-url` the slow ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.election import Election
from coordinator.leader import recovery_workers
from coordinator.leader.fitness import Fitness
from coordinator.leader.leases import Leases
from coordinator.leader.probing import Prober
from protocol.limits import LEAD_NS

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def impatient_with_workers(patcher: Patcher) -> None:
    """The leader ignores the silence timeout."""
    patcher.method(Leases, "lease_ns", lambda _: property(lambda self: LEAD_NS))


def impatient_with_leader(patcher: Patcher) -> None:
    """Followers treat a silent leader like one whose port is closed."""
    patcher.method(Election, "patience_ns", lambda _: property(lambda self: LEAD_NS))


def leader_port_ignored(patcher: Patcher) -> None:
    """Followers wait the whole silence timeout for a dead leader."""
    patcher.method(Election, "port_closed", lambda _: lambda self, head: None)


def worker_port_ignored(patcher: Patcher) -> None:
    """A new leader waits the whole silence timeout for a worker that died together with the old one."""
    patcher.method(Prober, "attached", lambda _: lambda self, session, address, now: None)


def unreachable_admitted(patcher: Patcher) -> None:
    """A worker joins without a check of its address."""
    patcher.method(Fitness, "refusal_reason", lambda _: lambda self, message, now: "")


def unreachable_kept(patcher: Patcher) -> None:
    """A worker's address is checked only when it joins."""
    patcher.method(Fitness, "_watch", lambda _: lambda self, worker, now: None)


def failed_commits_ignored(patcher: Patcher) -> None:
    """Heartbeats keep the session of a worker that cannot commit."""
    patcher.method(Fitness, "reported", lambda _: lambda self, session, alerts, now: None)


def shutdown_awaits_takeover(patcher: Patcher) -> None:
    """A worker that is shutting down waits out the takeover delay of a lost one."""
    patcher.method(recovery_workers, "_delays_shutdown", lambda _: lambda absent: False)
