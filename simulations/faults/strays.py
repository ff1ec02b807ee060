"""Generates the runs of `--workload strays`. The workload itself makes its host go wrong."""

from __future__ import annotations

from simulations.faults.skew import generate_skew
from simulations.options import Run
from simulations.world.event_queue import SECOND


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
