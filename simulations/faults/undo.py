"""Generates the runs of `--workload undo`. They are short and simple, so that many undo requests overlap a crash."""

from __future__ import annotations

from simulations.faults.replay import generate_replay
from simulations.options import Fault, Options, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream


def generate_undo(seed: int) -> Run:
    """Generate a run with two participants. One in sixteen has the full faults of `cancels`, which lose no input."""
    random = stream(seed, "undo")
    if random.chance(1, 16):
        run = generate_replay(seed, "cancels")
        run.options.workload = "undo"
        return run
    options = Options(seed=seed, workload="undo", nodes=2, coordinators=1, recovery=True, deep=False, slice_steps=1000)
    options.turns, options.history = bool(random.chance(1, 2)), bool(random.chance(1, 8))
    options.faults_ns, options.latency_ns = 2200 * MS, log_uniform(random, MS, 30 * MS)
    times = sorted(random.between(SECOND, options.faults_ns) for _ in range(random.pick((1, 1, 2))))
    faults = [Fault(kind="crash", at_ns=at, for_ns=50 * MS, who=random.pick(("p1", "p2"))) for at in times]
    return Run(options=options, faults=faults)
