"""Generates the runs of the workloads `tasks` and `batches`, with crashes, deploys, restores and leader changes."""

from __future__ import annotations

from typing import Final

from simulations.options import Fault, Options, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_KINDS: Final = ("crash", "crash", "deploy", "restore", "crash-leader")


def generate_tasks(seed: int) -> Run:
    """Generate a run. Periodic epochs are rare, so most waits have to request theirs."""
    random = stream(seed, "task worlds")
    options = Options(
        seed=seed,
        workload="tasks",
        nodes=random.pick((1, 2, 2, 2)),
        coordinators=random.pick((1, 1, 1, 3)),
        recovery=True,
        deploys=True,
        turns=bool(random.chance(1, 2)),
        history=bool(random.chance(1, 3)),
        latency_ns=random.pick((1, 10, 25)) * MS,
        interval_ns=2 * SECOND,
        lease_ns=1500 * MS,
        faults_ns=3 * SECOND,
    )
    faults = []
    for at in sorted(random.between(1400 * MS, options.faults_ns) for _ in range(random.between(1, 2))):
        kind = random.pick(_KINDS)
        who = random.pick(names_of(options)) if kind in {"crash", "deploy"} else ""
        faults.append(Fault(kind=kind, at_ns=at, for_ns=log_uniform(random, 20 * MS, 400 * MS), who=who))
    return Run(options=options, faults=faults)


def generate_batches(seed: int) -> Run:
    """Generate a short run. Half of them have a fault while the batch runs with its wrong settings."""
    random = stream(seed, "batch worlds")
    options = Options(
        seed=seed,
        workload="batches",
        nodes=random.pick((1, 1, 2)),
        coordinators=1,
        recovery=True,
        deploys=True,
        deep=False,
        turns=bool(random.chance(1, 2)),
        history=bool(random.chance(1, 2)),
        latency_ns=random.pick((1, 10)) * MS,
        interval_ns=5 * SECOND,
        lease_ns=3 * SECOND,
        faults_ns=2 * SECOND,
    )
    if random.chance(1, 2):
        return Run(options=options, faults=[])
    kind = random.pick(_KINDS)
    who = random.pick(names_of(options)) if kind in {"crash", "deploy"} else ""
    fault = Fault(kind=kind, at_ns=random.between(1200 * MS, 1900 * MS), for_ns=50 * MS, who=who)
    return Run(options=options, faults=[fault])
