"""Outages of the broker, of disks and of all participants. A test chooses them; random runs do not draw them."""

from __future__ import annotations

from itertools import combinations, permutations
from typing import TYPE_CHECKING, Any, Final

from simulations.world.event_queue import SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.faults.injection import Injector
    from simulations.options import Fault

RETURN_NS: Final = SECOND
"""After an outage, all participants restart within this time."""


def _stop_broker(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Lose all frames, including those in flight. Control connections do not use the broker."""
    for source, target in permutations(cluster.participants, 2):
        cluster.network.block(source, target)
    return True


def _start_broker(cluster: SimulatedCluster, fault: Fault) -> None:
    for source, target in permutations(cluster.participants, 2):
        cluster.network.unblock(source, target)
    # The connections to the new broker are new, so each participant repeats what was not acknowledged.
    for one, other in combinations(cluster.participants, 2):
        cluster.network.cut(one, other)


def _fill_disk(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Make the work on a participant's own disk wait, as `protocol.system.disk_space` does on a full one."""
    for name in [fault.who] if fault.who else cluster.participants:
        disk = cluster.disk_of(name)
        disk.full_until = max(disk.full_until, cluster.world.now + fault.for_ns)
    return True


def _stop_all(cluster: SimulatedCluster, fault: Fault, injector: Injector) -> bool:
    """Cut the power of all participants, once all are running. They return in a random order."""
    if not all(map(cluster.participant, cluster.participants)):
        return False
    random = stream(cluster.options.seed, f"outage at {fault.at_ns}")
    for name in cluster.participants:
        cluster.crash_participant(name, fault.for_ns + random.below(RETURN_NS))
        cluster.stop_machine(name)
    return True


OUTAGE_KINDS: Final[dict[str, tuple[Any, Any]]] = {
    "broker-down": (_stop_broker, _start_broker),
    "disk-full": (_fill_disk, None),
    "outage": (_stop_all, None),
}
"""Fault kind -> (start function, end function or None). Merged into `simulations.faults.injection.KINDS`."""
