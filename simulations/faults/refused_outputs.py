"""Generates the runs of the `refused-outputs` workload, from those of `orders`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.swarm import generate_swarm_run
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.options import Run


def generate_refused_outputs(seed: int) -> Run:
    """Generate a run. Forks are excluded, because they deliver no outputs."""
    turns = bool(stream(seed, "refused outputs").chance(1, 2))
    run = generate_swarm_run(seed, recovery=True, workload="orders", turns=turns)
    run.options.workload = "refused-outputs"
    run.faults = [fault for fault in run.faults if fault.kind != "fork"]
    return run
