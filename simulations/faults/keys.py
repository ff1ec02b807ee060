"""Generates the runs of `--workload keys`: two hosts that crash, are redeployed, roll back, or vanish.

Run option: `brisk` (the leader acts as in database mode).
"""

from __future__ import annotations

from typing import Final

from simulations.faults.fleet import generate_fleet
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_KINDS: Final = ("crash", "crash", "deploy", "deploy", "restore", "go-back", "store-fail")


def generate_keys(seed: int) -> Run:
    """Generate a short run, with either durability, and with logs on local disks or in a database."""
    random = stream(seed, "key worlds")
    options = generate_fleet(seed).options
    options.workload = "keys"
    options.nodes = 2
    options.spares = 0
    options.coordinators = 1
    options.brisk = True
    options.faults_ns = 3500 * MS
    options.interval_ns = 800 * MS
    options.resend_ns = 500 * MS
    options.resend_ns_max = 2 * SECOND
    options.collects = bool(random.chance(1, 2))
    options.database = bool(random.chance(1, 2))
    kinds = (*_KINDS, "vanish", "vanish") if options.database else _KINDS
    faults = [
        Fault(
            kind=random.pick(kinds),
            at_ns=random.between(SECOND, options.faults_ns - SECOND),
            for_ns=log_uniform(random, 50 * MS, 2500 * MS),
            who=random.pick(names_of(options)),
            rate=random.below(1000),
        )
        for _ in range(random.pick((1, 1, 2, 3)))
    ]
    return Run(options=options, faults=sorted(faults, key=lambda fault: fault.at_ns))
