"""Measures a program that handles a steady load while it takes snapshots. Programs only note times: one rule judges all."""

from __future__ import annotations

import itertools
from array import array
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.real.bench.measure import scratch_folder
from simulations.real.bench.peers.running import run_to_end

if TYPE_CHECKING:
    from collections.abc import Sequence

KEYS: Final = 10
VALUES: Final = 5_000


class Load(NamedTuple):
    """How a program is run."""

    seconds: float
    warm_up: float = 5.0
    """Seconds before these, in which the state fills and Java compiles its hot code."""
    rate: int = 20_000
    interval_ms: int = 2_000


class Latency(NamedTuple):
    """The figures of one cycle, in seconds."""

    p99: float
    """From the instant at which a message was due until it has changed the state."""
    gap: float
    """The longest time in which no message was handled."""


async def measure_load(command: Sequence[str], load: Load) -> Latency:
    """Run the program once."""
    count = round((load.warm_up + load.seconds) * load.rate)
    with scratch_folder() as folder:
        await run_to_end([*command, KEYS, VALUES, load.rate, count, load.interval_ms], folder)
        handled, snapshots = (array("d", (folder / name).read_bytes()) for name in ("handled", "snapshots"))
    return latency_of(command[-1], handled, snapshots, load)


def latency_of(program: str, handled: Sequence[float], snapshots: Sequence[float], load: Load) -> Latency:
    """The figures after the warm-up.

    Raises:
        RuntimeError: The program has not done the work.
    """
    if min(handled) <= 0:
        raise RuntimeError(f"{program} has not handled every message")
    first = round(load.warm_up * load.rate)
    waits = sorted(at - number / load.rate for number, at in enumerate(handled[first:], first))
    taken, due = sum(at > load.warm_up for at in snapshots), int(1000 * load.seconds / load.interval_ms)
    if taken < due // 2:
        raise RuntimeError(f"{program} took {taken} of {due} snapshots; measure again when the machine is less busy")
    gap = max(after - before for before, after in itertools.pairwise(sorted(handled[first:])))
    return Latency(waits[len(waits) * 99 // 100], gap)
