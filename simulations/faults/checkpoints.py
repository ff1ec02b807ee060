"""Worlds in which participants take own checkpoints, and the faults that concern these."""

from __future__ import annotations

from typing import Final

from participant.runtime.turn_log.checkpoint_files import FOLDER_NAME
from simulations.options import Fault, Run
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

CHECKPOINT_POINTS: Final = ("checkpoint.pack_written", "checkpoint.written")


def add_checkpoints(run: Run) -> None:
    """Change a run that logs turns. Epochs may become rarer, so that more restarts find a checkpoint."""
    options, random = run.options, stream(run.options.seed, "checkpoints")
    options.checkpoint_bytes = log_uniform(random, 300, 10_000)
    if random.chance(1, 2):
        options.interval_ns = max(options.interval_ns, 3 * SECOND)
    if len({fault.kind for fault in run.faults}) < 2:
        return
    for _ in range(random.between(2, 5)):
        at, back = random.between(SECOND, options.faults_ns), log_uniform(random, 20 * MS, SECOND)
        fault = Fault(
            kind=random.pick(("crash", "crash-at", "crash-at", "local-rot", "local-fails")), at_ns=at, for_ns=back
        )
        if fault.kind == "crash-at":
            fault.point = random.pick(CHECKPOINT_POINTS)
        else:
            fault.who = random.pick(names_of(options))
        if fault.kind.startswith("local-"):
            fault.other, fault.rate = FOLDER_NAME, 1
        run.faults.append(fault)
    run.faults.sort(key=lambda fault: (fault.at_ns, fault.kind))
