"""Generates the runs of the workloads `strays`, `outages` and `misfits`, which make their own hosts go wrong."""

from __future__ import annotations

from simulations.faults.skew import generate_skew
from simulations.options import Run
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream


def generate_strays(seed: int) -> Run:
    """Generate a short run of three hosts that have ports, under a standalone coordinator."""
    options = generate_skew(seed).options
    options.workload = "strays"
    options.nodes = 3
    options.brisk = False
    options.listens = True
    options.deploys = True
    options.faults_ns = SECOND
    options.lease_ns = 5 * SECOND
    options.takeover_ns = 3 * SECOND
    return Run(options=options, faults=[])


def generate_outages(seed: int) -> Run:
    """Generate such a run for an outage of all hosts. Behind a broker, their deaths are noticed late."""
    options = generate_strays(seed).options
    random = stream(seed, "outage worlds")
    options.workload = "outages"
    options.nodes = random.pick((2, 3))
    options.listens = not options.broker
    options.takeover_ns = 6 * SECOND
    return Run(options=options, faults=[])


def generate_misfits(seed: int) -> Run:
    """Generate such a run behind a broker."""
    options = generate_strays(seed).options
    options.workload = "misfits"
    options.nodes = stream(seed, "misfit worlds").pick((2, 2, 3))
    options.broker = True
    options.listens = False
    return Run(options=options, faults=[])
