"""Generates the runs of `--workload erasure`: hosts and leaders crash, and an operator restores older epochs."""

from __future__ import annotations

from typing import Final

from simulations.faults.keys import generate_keys
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_KINDS: Final = ("crash", "crash", "crash", "crash-leader", "deploy", "go-back", "go-back")


def generate_erasure(seed: int) -> Run:
    """Generate a short run with two hosts and either durability."""
    random = stream(seed, "erasure worlds")
    options = generate_keys(seed).options
    options.workload = "erasure"
    options.api = True
    options.listens = not options.broker
    options.collects = True
    options.database = False  # the simulated database does not implement the statements of an erasure
    options.faults_ns = 7 * SECOND
    options.takeover_ns = 60 * SECOND  # a host's steps are on its own disk, so it keeps its agents through a crash
    faults = [
        Fault(
            kind=random.pick(_KINDS),
            at_ns=random.between(2 * SECOND, options.faults_ns - SECOND),
            for_ns=log_uniform(random, 50 * MS, SECOND),
            who=random.pick(names_of(options)),
            rate=random.below(1000),
        )
        for _ in range(random.pick((2, 3, 4)))
    ]
    return Run(options=options, faults=sorted(faults, key=lambda fault: fault.at_ns))
