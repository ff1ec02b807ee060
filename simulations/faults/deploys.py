"""The ``deploy`` fault (`Options.deploys`): participants hand their agents over, shut down gracefully and restart."""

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
"""Fault kinds that drop agents deliberately or may damage the only copy of suspended ones.

Forks are excluded because their oracle does not support suspended agents.
"""


def deploy(cluster: SimulatedCluster, fault: Fault, _injector: object) -> bool:
    """Ask a participant to leave. It restarts `fault.for_ns` after it exits."""
    return cluster.deploy(fault.who, fault.for_ns)


def with_deploys(options: Options, faults: list[Fault]) -> list[Fault]:
    """Add rolling deploys to a fault schedule. Participants restart sequentially, overlapping or almost together."""
    random = stream(options.seed, "deploys")
    # Drop some faults: under constant failure no epoch commits, so no participant could leave.
    keep_one_in = random.pick((1, 2, 6))
    schedule = [fault for fault in faults if fault.kind not in NOT_WITH_DEPLOYS and random.chance(1, keep_one_in)]
    for _ in range(random.between(1, 3)):
        at = random.between(SECOND, max(SECOND, options.faults_ns * 2 // 3))
        spacing_ns = log_uniform(random, 20 * MS, SECOND)
        for name in names_of(options):
            if at < options.faults_ns and random.chance(3, 4):
                schedule.append(
                    Fault(kind="deploy", at_ns=at, for_ns=log_uniform(random, 50 * MS, 6 * SECOND), who=name)
                )
                other = random.pick([peer for peer in names_of(options) if peer != name])
                if random.chance(1, 4):
                    # A slow link leaves messages in flight at the leaving participant's last cut.
                    schedule.append(
                        Fault(kind="slow", at_ns=at - SECOND // 2, for_ns=SECOND, who=other, other=name, rate=600)
                    )
                later = at + random.between(SECOND, 4 * SECOND)
                if later < options.faults_ns and random.chance(1, 4):
                    schedule.append(Fault(kind="crash", at_ns=later, for_ns=50 * MS, who=other))
            at += spacing_ns
    return sorted(schedule, key=lambda fault: (fault.at_ns, fault.kind))
