"""Generates the runs of `--workload waiters`: `mixed` runs with frequent epochs, and faults that hit sleeping turns."""

from __future__ import annotations

from typing import TYPE_CHECKING

from simulations.faults.mixed import generate_mixed
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from simulations.options import Run


def generate_waiters(seed: int) -> Run:
    """Generate a run whose hosts crash, vanish, are replaced and roll back. Logs are in a database or on local disk."""
    run = generate_mixed(seed, changes=False)
    random = stream(seed, "waiters")
    if not run.options.database and random.chance(1, 2):
        run.options.nodes = 1
        for fault in run.faults:
            fault.who = fault.who and "p1"
    elif run.options.database and random.chance(1, 2):  # these cost twice as much
        run = generate_waiters(random.below(1 << 62))
        run.options.seed = seed
        return run
    options = run.options
    options.workload = "waiters"
    options.features = []
    options.interval_ns = 1000 * MS
    options.collects = bool(random.chance(1, 2))
    run.faults = [fault for fault in run.faults if random.chance(2, 3)]
    for fault in run.faults:
        fault.at_ns += SECOND // 2
    options.faults_ns += SECOND // 2
    return run


def generate_workflows(seed: int) -> Run:
    """Generate the same faults for `--workload workflows`, whose turns sleep too."""
    run = generate_waiters(seed)
    run.options.workload = "workflows"
    return run
