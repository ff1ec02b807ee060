"""Mutants of failure detection. The workload `routine` catches the impatient ones, and `one-url` the slow ones."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.election import Election
from coordinator.leader import recovery_workers
from coordinator.leader.fitness import Fitness
from coordinator.leader.leases import Leases
from coordinator.leader.probing import Prober
from protocol.limits import LEAD_NS
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("impatient-with-workers", caught_by="P16", blind=False, workload="routine")
def impatient_with_workers(patcher: Patcher) -> None:
    """A worker that pauses for seconds is replaced.

    The leader ignores the silence timeout.
    """
    patcher.method(Leases, "lease_ns", lambda _: property(lambda self: LEAD_NS))


@mutant("impatient-with-leader", caught_by="P16", blind=False, workload="routine")
def impatient_with_leader(patcher: Patcher) -> None:
    """A leader that pauses for seconds is replaced.

    Followers treat a silent leader like one whose port is closed.
    """
    patcher.method(Election, "patience_ns", lambda _: property(lambda self: LEAD_NS))


@mutant("leader-port-ignored", caught_by="I82", **setups.ONE_URL)
def leader_port_ignored(patcher: Patcher) -> None:
    """A dead leader gets the whole silence timeout."""
    patcher.method(Election, "port_closed", lambda _: lambda self, head: None)


@mutant("worker-port-ignored", caught_by="I82", **setups.ONE_URL)
def worker_port_ignored(patcher: Patcher) -> None:
    """A worker that died with the leader gets the whole silence timeout.

    A new leader waits the whole silence timeout for a worker that died together with the old one.
    """
    patcher.method(Prober, "attached", lambda _: lambda self, session, address, now: None)


@mutant("unreachable-admitted", caught_by="I82", **setups.ONE_URL)
def unreachable_admitted(patcher: Patcher) -> None:
    """A worker that nobody reaches may join.

    A worker joins without a check of its address.
    """
    patcher.method(Fitness, "refusal_reason", lambda _: lambda self, message, now: "")


@mutant("unreachable-kept", caught_by="I82", **setups.ONE_URL)
def unreachable_kept(patcher: Patcher) -> None:
    """A worker that becomes unreachable keeps its shards.

    A worker's address is checked only when it joins.
    """
    patcher.method(Fitness, "_watch", lambda _: lambda self, worker, now: None)


@mutant("failed-commits-ignored", caught_by="I82", **setups.ONE_URL)
def failed_commits_ignored(patcher: Patcher) -> None:
    """A worker that cannot commit keeps its shards.

    Heartbeats keep the session of a worker that cannot commit.
    """
    patcher.method(Fitness, "reported", lambda _: lambda self, session, alerts, now: None)


@mutant("shutdown-awaits-takeover", caught_by="P16", blind=False, workload="routine-mqtt")
def shutdown_awaits_takeover(patcher: Patcher) -> None:
    """A shutdown waits out the takeover delay of a lost worker."""
    patcher.method(recovery_workers, "_delays_shutdown", lambda _: lambda absent: False)
