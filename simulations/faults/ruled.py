"""Draws the worlds of the workload `rules`: those of `orders` in which outputs wait for epochs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.swarm import draw_run
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.options import Run


def draw_ruled(seed: int) -> Run:
    """A fork has no outputs, so there is none."""
    random = stream(seed, "rules")
    run = draw_run(seed, recovery=True, workload="orders", turns=False, deploys=bool(random.chance(1, 3)))
    run.options.workload, run.options.collects = "rules", bool(random.chance(1, 2))
    run.faults = [each for each in run.faults if each.kind != "fork"]
    return run
