"""Generates runs for the replay workloads: `same-way`, `long-turns`, `cancels` and its variants.

The clusters are small and crash often, so that many turns are interrupted and replayed.

Run options: `deep` (verification also reads chunks), `disk` (the store is on a disk that may fail).
"""

from __future__ import annotations

from typing import Final

from simulations.faults.deploys import with_deploys
from simulations.faults.points import OUTSIDE_POINTS
from simulations.faults.swarm import generate_faults, generate_swarm_run
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

SAME_WAY: Final = "same-way"
_EXCLUDED_KINDS: Final = ("give-up", "fork", "rename", "swap")
"""Excluded fault kinds: an abandoned agent never replays, a fork runs no steps, and a rename changes call targets."""
_POINTS: Final = tuple(point for point in OUTSIDE_POINTS if point.startswith(("effect.", "log.")))


def generate_replay(seed: int, workload: str = SAME_WAY) -> Run:
    """Generate a run like those of the `calls` workload, with two participants and more crashes."""
    random = stream(seed, workload)
    turns = bool(random.chance(1, 2))
    deploys = bool(random.chance(1, 4))
    elsewhere: bool | None = None
    excluded: tuple[str, ...] = _EXCLUDED_KINDS
    if workload in {"cancels", "sub-agents", "any-order", "token-retries", "cleanups"}:
        # A cancellation request is only as durable as input, so these runs must not move agents or lose disks.
        elsewhere = False
        excluded = (*_EXCLUDED_KINDS, "disk-lost", "local-lost")
    options = generate_swarm_run(
        seed, recovery=True, workload="calls", turns=turns, deploys=deploys, elsewhere=elsewhere
    ).options
    options.nodes, options.spares, options.coordinators = 2, min(options.spares, 1), random.pick((1, 1, 1, 3))
    options.faults_ns = log_uniform(random, 5 * SECOND, 8 * SECOND)
    if workload not in {SAME_WAY, "sooner"}:
        options.faults_ns, options.coordinators = options.faults_ns * 3 // 5, 1  # a job has several turns
    options.interval_ns, options.store_ns = max(options.interval_ns, 700 * MS), min(options.store_ns, 20 * MS)
    options.lease_ns, options.deep, options.disk = 1500 * MS, False, options.disk and bool(random.chance(1, 4))
    # Drop some faults: under constant failure no turn makes progress.
    keep_one_in = random.pick((1, 3, 9))
    faults = [
        fault for fault in generate_faults(options) if fault.kind not in excluded and random.chance(1, keep_one_in)
    ]
    if deploys:
        faults = with_deploys(options, faults)
    for _ in range(random.between(2, 4)):
        at = random.between(3 * SECOND // 2, options.faults_ns)
        restart_ns = log_uniform(random, 20 * MS, 300 * MS)
        if random.chance(1, 3):
            faults.append(Fault(kind="crash-at", at_ns=at, for_ns=restart_ns, point=random.pick(_POINTS)))
        else:
            kind = random.pick(("crash", "crash", "stop"))
            faults.append(Fault(kind=kind, at_ns=at, for_ns=restart_ns, who=random.pick(names_of(options))))
    options.workload = workload
    return Run(options=options, faults=sorted(faults, key=lambda fault: (fault.at_ns, fault.kind)))
