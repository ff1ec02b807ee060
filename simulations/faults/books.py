"""Generates the runs of `books`: those of `edits`, whose fleets here have either durability and may lose a host."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.edits import generate_restarts
from simulations.world.event_queue import MS
from simulations.world.prng import stream
from simulations.world.topologies import names_of

if TYPE_CHECKING:
    from simulations.options import Run


def generate_books(seed: int) -> Run:
    """Generate a run. In a fleet, a deploy moves agents, and the last fault may lead to a takeover."""
    random = stream(seed, "books worlds")
    run = generate_restarts(seed, "books")
    options = run.options
    if options.database:
        options.turns = random.chance(2, 3)
        if random.chance(1, 2):
            options.takeover_ns = 300 * MS
            last = run.faults[-1]
            last.kind = "vanish"
            last.point = ""
            last.who = random.pick(names_of(options))
    return run
