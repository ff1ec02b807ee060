"""Generates the runs of `--workload limits`: small clusters with kills, partitions and leader changes."""

from __future__ import annotations

from typing import Final

from simulations.options import Fault, Options, Run
from simulations.world.event_queue import MS, SECOND, US
from simulations.world.prng import log_uniform, stream

_OF_WORKERS: Final = ("crash", "crash", "pause", "block-control", "block-control", "cut-control", "deploy")
_OF_LEADERS: Final = ("crash-leader", "depose", "split-leader", "pause-coordinator")
_LASTING: Final = ("pause", "block-control", "split-leader", "pause-coordinator")


def generate_limited(seed: int) -> Run:
    """Generate a run with one to three faults, which hit while steps run and queue."""
    random = stream(seed, "limited worlds")
    options = Options(
        seed=seed,
        workload="limits",
        nodes=random.pick((2, 2, 2, 3)),
        coordinators=1,
        latency_ns=log_uniform(random, 100 * US, 10 * MS),
        jitter_ns=log_uniform(random, 100 * US, 20 * MS),
        store_ns=MS,
        interval_ns=10 * SECOND,
        lease_ns=random.pick((1500 * MS, 3 * SECOND)),
        slice_steps=100,
        markers="in-use",
        deep=False,
        recovery=True,
        turns=bool(random.chance(3, 4)),
        listens=True,
        deploys=True,
        leases=True,
    )
    faults = []
    for _ in range(random.between(1, 3)):
        kind = random.pick(_OF_LEADERS if random.chance(1, 3) else _OF_WORKERS)
        longest_ns = 6 * SECOND if kind in _LASTING else 500 * MS
        fault = Fault(kind=kind, at_ns=random.between(SECOND, 4 * SECOND), for_ns=random.between(50 * MS, longest_ns))
        if kind in _OF_WORKERS:
            fault.who = f"p{random.between(1, options.nodes)}"
        else:
            options.coordinators = 3
            fault.who = f"c{random.between(1, 3)}"
        faults.append(fault)
    options.faults_ns = max(fault.at_ns + fault.for_ns for fault in faults) + MS
    return Run(options=options, faults=sorted(faults, key=lambda fault: fault.at_ns))
