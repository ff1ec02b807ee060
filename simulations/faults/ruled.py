"""Generates the runs of the `rules` workload: `orders` runs without a turn log, so that outputs wait for epochs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.swarm import generate_swarm_run
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.options import Run


def generate_rules(seed: int) -> Run:
    """Generate a run. Forks are excluded, because they deliver no outputs."""
    random = stream(seed, "rules")
    run = generate_swarm_run(seed, recovery=True, workload="orders", turns=False, deploys=bool(random.chance(1, 3)))
    run.options.workload, run.options.collects = "rules", bool(random.chance(1, 2))
    run.faults = [fault for fault in run.faults if fault.kind != "fork"]
    return run
