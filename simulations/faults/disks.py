"""A participant's disk is lost whole, and an empty one or an older copy takes its place."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.world.event_queue import MS
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Fault

_LOOK_NS: Final = 150 * MS


def lose_disk(cluster: SimulatedCluster, fault: Fault) -> bool:
    """A participant dies, and comes back with an empty disk.

    With a `rate`, the disk is only copied now. It is lost after the participant has been in a later epoch, and the copy
    comes back. A copy that is newer than the newest epoch need not be noticed.
    """
    if not fault.rate:
        return _lose(cluster, fault)
    disk, history = cluster.disk_of(fault.who), cluster.oracles.history
    logs, small, owner = {name: files.copy() for name, files in disk.logs.items()}, dict(disk.small), disk.owner
    newest, random = max(history.states, default=0), stream(cluster.options.seed, "older copy")

    def look() -> None:
        if cluster.healing:
            return
        epoch = history.committed
        if epoch > newest and fault.who in history.started[epoch].agents and _lose(cluster, fault):
            disk.logs, disk.small, disk.owner = logs, small, owner
            cluster.probes.hit("disk.older_copy")
        else:
            cluster.world.after(_LOOK_NS, random, look)

    if owner is not None:
        look()
    return owner is not None


def _lose(cluster: SimulatedCluster, fault: Fault) -> bool:
    if not cluster.crash_participant(fault.who, fault.for_ns):
        return False
    cluster.stop_machine(fault.who)
    cluster.operator.disk_lost_in = max(cluster.oracles.history.states, default=0)
    cluster.workload.disk_lost(fault.who)
    return cluster.disk_of(fault.who).lose_all()
