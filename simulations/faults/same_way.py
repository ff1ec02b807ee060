"""Draws the worlds of the workloads `same-way`, `long-turns`, `cancels` and its variants. They are small, and turns are interrupted often."""

from __future__ import annotations

from typing import Final

from simulations.faults.deploys import with_deploys
from simulations.faults.points import OUTSIDE_POINTS
from simulations.faults.swarm import draw_faults, draw_run
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

SAME_WAY: Final = "same-way"
_NOT_HERE: Final = ("give-up", "fork", "rename", "swap")
"""An agent that is given up never runs its turn again, a fork does no steps, and after a rename a handler calls another name."""
_POINTS: Final = tuple(point for point in OUTSIDE_POINTS if point.startswith(("effect.", "log.")))


def draw_same_way(seed: int, workload: str = SAME_WAY) -> Run:
    """A world as for the workload `calls`, with two participants and more crashes."""
    random = stream(seed, workload)
    turns, deploys = bool(random.chance(1, 2)), bool(random.chance(1, 4))
    # An order to cancel is as durable as input. So no input is lost with `cancels`: agents and disks stay where they are.
    elsewhere, not_here = (
        (False, (*_NOT_HERE, "disk-lost", "local-lost"))
        if workload in {"cancels", "sub-agents", "any-order", "token-retries"}
        else (None, _NOT_HERE)
    )
    options = draw_run(seed, recovery=True, workload="calls", turns=turns, deploys=deploys, elsewhere=elsewhere).options
    options.nodes, options.spares, options.coordinators = 2, min(options.spares, 1), random.pick((1, 1, 1, 3))
    options.faults_ns = log_uniform(random, 5 * SECOND, 8 * SECOND)
    if workload not in {SAME_WAY, "sooner"}:
        options.faults_ns, options.coordinators = options.faults_ns * 3 // 5, 1  # a job has several turns
    options.interval_ns, options.store_ns = max(options.interval_ns, 700 * MS), min(options.store_ns, 20 * MS)
    options.lease_ns, options.deep, options.disk = 1500 * MS, False, options.disk and bool(random.chance(1, 4))
    # Where everything fails all the time, no turn gets far.
    thinned = random.pick((1, 3, 9))
    faults = [each for each in draw_faults(options) if each.kind not in not_here and random.chance(1, thinned)]
    if deploys:
        faults = with_deploys(options, faults)
    for _ in range(random.between(2, 4)):
        at, back = random.between(3 * SECOND // 2, options.faults_ns), log_uniform(random, 20 * MS, 300 * MS)
        if random.chance(1, 3):
            faults.append(Fault(kind="crash-at", at_ns=at, for_ns=back, point=random.pick(_POINTS)))
        else:
            kind = random.pick(("crash", "crash", "stop"))
            faults.append(Fault(kind=kind, at_ns=at, for_ns=back, who=random.pick(names_of(options))))
    options.workload = workload
    return Run(options=options, faults=sorted(faults, key=lambda fault: (fault.at_ns, fault.kind)))
