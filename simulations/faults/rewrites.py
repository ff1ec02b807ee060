"""Generates the runs of `--workload rewrites`: restarts, moves and rollbacks while retention deletes old epochs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.keys import generate_keys
from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.options import Run


def generate_rewrites(seed: int) -> Run:
    """Generate a short run with frequent epochs, and segments so small that a few entries need several."""
    random = stream(seed, "rewrite worlds")
    run = generate_keys(seed)
    options = run.options
    options.workload = "rewrites"
    options.topology = "mesh"
    options.collects = True
    options.faults_ns = 2600 * MS
    options.segment_bytes = 300
    options.piece_bytes = max(options.piece_bytes, 1024)
    options.pack_bytes = max(options.pack_bytes, 2000)
    for kind in ("crash-leader", "abort"):
        if random.chance(1, 4):
            run.faults.append(Fault(kind=kind, at_ns=random.between(SECOND, options.faults_ns), for_ns=100 * MS))
    run.faults.sort(key=lambda fault: fault.at_ns)
    return run
