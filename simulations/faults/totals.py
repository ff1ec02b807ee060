"""Generates the runs of `totals`: frequent epochs, between crashes, rollbacks, and deploys that move shards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.edits import generate_restarts
from simulations.world.event_queue import MS
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.options import Run


def generate_totals(seed: int) -> Run:
    """Generate a run. A third of them have two hosts, so that cuts find requests and answers in channels."""
    run = generate_restarts(seed, "totals", database_in=3)
    run.options.interval_ns = stream(seed, "totals epochs").between(200 * MS, 500 * MS)
    return run
