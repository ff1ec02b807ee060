"""Generates the runs of `--workload backlog`: two hosts that crash and are redeployed in the middle of a burst.

Run options: `deep` (verification also reads chunks), `disk` (the store is on a disk that may fail).
"""

from __future__ import annotations

from simulations.faults.swarm import generate_swarm_run
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of


def generate_backlog(seed: int) -> Run:
    """Generate a short run with the options of `customers`."""
    random = stream(seed, "backlog")
    options = generate_swarm_run(seed, workload="customers").options
    options.workload = "backlog"
    options.nodes = 2
    options.spares = 0
    options.coordinators = 1
    options.faults_ns = 3 * SECOND
    options.interval_ns = SECOND
    options.lease_ns = 1500 * MS
    options.store_ns = min(options.store_ns, 20 * MS)
    options.deep = options.disk = False
    faults = [
        Fault(
            kind=random.pick(("crash", "crash", "stop", "deploy", "deploy")),
            at_ns=random.between(SECOND, options.faults_ns),
            for_ns=log_uniform(random, 20 * MS, 300 * MS),
            who=random.pick(names_of(options)),
        )
        for _ in range(random.between(1, 2))
    ]
    return Run(options=options, faults=sorted(faults, key=lambda fault: fault.at_ns))
