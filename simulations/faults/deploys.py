"""Deploys: participants leave in order, keep their agents, and start again. Only worlds with `Options.deploys` have them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.options import Options

NOT_WITH_DEPLOYS: Final = ("leave", "fork", "epoch-spoilt", "store-rot-sealed")
"""Kinds that lose agents on purpose, or may damage the only copy of suspended ones. The judge of forks knows none."""


def deploy(cluster: SimulatedCluster, fault: Fault, _injector: object) -> bool:
    """Tell a participant to leave. It starts again when the fault's time has passed after its end."""
    return cluster.deploy(fault.who, fault.for_ns)


def with_deploys(options: Options, faults: list[Fault]) -> list[Fault]:
    """Add deploys of all participants to a world's faults: one after the other, overlapping, or at once."""
    random = stream(options.seed, "deploys")
    # Where everything fails all the time, no epoch commits and nobody gets to leave.
    thinned = random.pick((1, 2, 6))
    found = [fault for fault in faults if fault.kind not in NOT_WITH_DEPLOYS and random.chance(1, thinned)]
    for _ in range(random.between(1, 3)):
        at, apart = (
            random.between(SECOND, max(SECOND, options.faults_ns * 2 // 3)),
            log_uniform(random, 20 * MS, SECOND),
        )
        for name in names_of(options):
            if at < options.faults_ns and random.chance(3, 4):
                found.append(Fault(kind="deploy", at_ns=at, for_ns=log_uniform(random, 50 * MS, 6 * SECOND), who=name))
                other = random.pick([each for each in names_of(options) if each != name])
                if random.chance(1, 4):
                    # Messages are then on their way at its last cut.
                    found.append(
                        Fault(kind="slow", at_ns=at - SECOND // 2, for_ns=SECOND, who=other, other=name, rate=600)
                    )
                later = at + random.between(SECOND, 4 * SECOND)
                if later < options.faults_ns and random.chance(1, 4):
                    found.append(Fault(kind="crash", at_ns=later, for_ns=50 * MS, who=other))
            at += apart
    return sorted(found, key=lambda fault: (fault.at_ns, fault.kind))
