"""The ``disk-lost`` fault: a participant's disk is replaced by an empty one or by an older copy."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.event_queue import MS
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Fault

_POLL_NS: Final = 150 * MS


def lose_disk(cluster: SimulatedCluster, fault: Fault) -> bool:
    """Crash a participant and restart it with an empty disk.

    If `fault.rate` is set, copy the disk now, and revert to that copy once the participant is in a later committed
    epoch. The wait is needed because the product need not detect a copy that is newer than the latest epoch.
    """
    if not fault.rate:
        return _lose(cluster, fault)
    disk = cluster.disk_of(fault.who)
    history = cluster.oracles.history
    logs = {name: files.copy() for name, files in disk.logs.items()}
    small = dict(disk.metadata)
    owner = disk.owner
    newest = max(history.states, default=0)
    random = stream(cluster.options.seed, "older copy")

    def poll() -> None:
        if cluster.healing:
            return
        epoch = history.committed
        if epoch > newest and fault.who in history.started[epoch].agents and _lose(cluster, fault):
            disk.logs = logs
            disk.metadata = small
            disk.owner = owner
            cluster.probes.hit("disk.older_copy")
        else:
            cluster.world.after(_POLL_NS, random, poll)

    if owner is not None:
        poll()
    return owner is not None


def _lose(cluster: SimulatedCluster, fault: Fault) -> bool:
    if not cluster.crash_participant(fault.who, fault.for_ns):
        return False
    cluster.stop_machine(fault.who)
    cluster.operator.disk_lost_in = max(cluster.oracles.history.states, default=0)
    cluster.workload.disk_lost(fault.who)
    return cluster.disk_of(fault.who).lose_all()
