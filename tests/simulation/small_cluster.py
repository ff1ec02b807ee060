"""A small simulated cluster that a test drives itself."""

from contextlib import contextmanager

from simulations.cluster.cluster import SimulatedCluster
from simulations.options import Options
from simulations.oracles.liveness import require_all_members
from simulations.world.event_queue import MS
from simulations.world.trace import Trace


def options_of(**changes):
    return Options(seed=1, nodes=2, coordinators=1, tick_ns=300 * MS, **changes)


@contextmanager
def running(**changes):
    cluster = SimulatedCluster(options_of(**changes), Trace())
    with cluster.patched_environment():
        cluster.boot()
        require_all_members(cluster)
        yield cluster
