"""Generates the runs of `--workload streams`: crashes, lost disks, rollbacks, and deploys, which move readers."""

from __future__ import annotations

from typing import Final

from simulations.options import Fault, Options, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_KINDS: Final = ("crash", "crash", "deploy", "deploy", "restore", "restore", "crash-leader", "disk-lost", "disk-lost")


def is_routine(seed: int) -> bool:
    """Whether a run has only deploys, and brokers that never fail."""
    return stream(seed, "routine streams").chance(1, 5)


def generate_streams(seed: int) -> Run:
    """Generate a run. Records arrive until the faults end."""
    random = stream(seed, "stream worlds")
    options = Options(
        seed=seed,
        workload="streams",
        nodes=random.pick((1, 2, 2)),
        coordinators=random.pick((1, 1, 1, 3)),
        recovery=True,
        deploys=True,
        losses=True,
        turns=bool(random.chance(1, 2)),
        latency_ns=random.pick((1, 10, 25)) * MS,
        interval_ns=2 * SECOND,
        lease_ns=1500 * MS,
        faults_ns=3 * SECOND,
    )
    faults = []
    for at in sorted(random.between(1400 * MS, options.faults_ns) for _ in range(random.between(1, 2))):
        kind = "deploy" if is_routine(seed) else random.pick(_KINDS)
        who = random.pick(names_of(options)) if kind in {"crash", "deploy", "disk-lost"} else ""
        faults.append(Fault(kind=kind, at_ns=at, for_ns=log_uniform(random, 20 * MS, 400 * MS), who=who))
    return Run(options=options, faults=faults)
