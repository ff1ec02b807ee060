"""Generates the runs of `--workload left-out`. The workload itself requests the restores that skip input."""

from __future__ import annotations

from typing import Final

from simulations.options import Fault, Options, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

_KINDS: Final = ("crash", "crash", "stop", "restore", "crash-at", "crash-at", "crash-leader")
_POINTS: Final = ("restore.halted", "restore.entered", "restore.loaded", "input.durable", "effect.recorded")


def generate_left_out(seed: int) -> Run:
    """Generate a run of up to three participants that crash around the restores, but keep their agents and logs."""
    random = stream(seed, "left-out worlds")
    options = Options(
        seed=seed,
        workload="left-out",
        nodes=random.pick((1, 2, 2, 3)),
        coordinators=random.pick((1, 1, 1, 3)),
        recovery=True,
        turns=bool(random.chance(1, 2)),
        history=bool(random.chance(1, 2)),
        interval_ns=random.between(400 * MS, 900 * MS),
        lease_ns=1500 * MS,
        faults_ns=6 * SECOND,
    )
    faults = []
    for at in sorted(random.between(2 * SECOND, options.faults_ns) for _ in range(random.between(1, 4))):
        kind = random.pick(_KINDS)
        restart_ns = log_uniform(random, 20 * MS, 400 * MS)
        who = random.pick(names_of(options)) if kind in {"crash", "stop"} else ""
        point = random.pick(_POINTS) if kind == "crash-at" else ""
        faults.append(Fault(kind=kind, at_ns=at, for_ns=restart_ns, who=who, point=point))
    return Run(options=options, faults=faults)
