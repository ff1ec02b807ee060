"""Generates the runs of `--workload skew`: hosts and leaders crash while an operator drains hosts and moves shards."""

from __future__ import annotations

from typing import Final

from simulations.faults.keys import generate_keys
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_KINDS: Final = ("crash", "crash", "crash-leader", "deploy", "restore")


def generate_skew(seed: int) -> Run:
    """Generate a short run, with either durability, and with logs on local disks or in a database."""
    random = stream(seed, "skew worlds")
    options = generate_keys(seed).options
    options.workload = "skew"
    options.nodes = random.pick((2, 3))
    options.faults_ns = 4 * SECOND
    options.interval_ns = 4 * SECOND  # handovers take enough epochs
    options.takeover_ns = 60 * SECOND
    faults = [
        Fault(
            kind=random.pick(_KINDS),
            at_ns=random.between(SECOND, options.faults_ns - SECOND),
            for_ns=log_uniform(random, 50 * MS, SECOND),
            who=random.pick(names_of(options)),
            rate=random.below(1000),
        )
        for _ in range(random.pick((1, 2)))
    ]
    return Run(options=options, faults=sorted(faults, key=lambda fault: fault.at_ns))
