"""Load: 20,000 messages a second into ten states of 500 KB, with a snapshot every 2 s.

Measured: a program with ``folder=`` and durability ``epoch``. Each message replaces 100 bytes. The programs only
record timestamps, so the same code computes the results for both systems.

Reference: Bytewax with the same work.

Bound: messages come every millisecond, so their p99 is at least that.
"""

from __future__ import annotations

from array import array
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.processes.bench.measure import (
    Row,
    Settings,
    peer_comparison_rows,
    round_robin,
    row_alone,
    scratch_folder,
)
from simulations.processes.bench.running import python_program, run_to_end

if TYPE_CHECKING:
    from collections.abc import Sequence

NAME = "load"
KEYS: Final = 10
VALUES: Final = 5_000


class Load(NamedTuple):
    """How a program is run."""

    seconds: float
    warm_up: float = 3.0
    """Seconds before the measurement, during which the states fill."""
    rate: int = 20_000
    interval_ms: int = 2_000


async def run(settings: Settings) -> list[Row]:
    """Run each program a few times."""
    load = settings.pick(Load(0.3, warm_up=0.1, rate=500, interval_ms=200), Load(6), Load(20))
    commands = {"Cleancut": python_program("folder_load")}
    if peer := settings.peers.get("Bytewax"):
        commands["Bytewax"] = python_program("bytewax_load", python=peer.python)
    measures = {name: partial(_measure, name, command, load) for name, command in commands.items()}
    results = await round_robin(measures, settings.pick(1, 3, 6))
    p99s, shares = ({name: [cycle[index] for cycle in cycles] for name, cycles in results.items()} for index in (0, 1))
    work = f"{load.rate:,} messages a second under snapshots"
    peers = settings.peers
    return [
        *peer_comparison_rows(NAME, f"latency (p99) of {work}", "ms", p99s, peers, bars={"Bytewax": 1}, always=True),
        row_alone(NAME, f"CPU for {work}", "cores", shares["Cleancut"]),
        *(peer_comparison_rows(NAME, f"CPU for {work}", "cores", shares, peers, bars={}) if peer else ()),
    ]


async def _measure(name: str, command: Sequence[object], load: Load) -> tuple[float, float]:
    """Run a program once. Returns its p99 in milliseconds, and its share of a core."""
    count = round((load.warm_up + load.seconds) * load.rate)
    with scratch_folder() as folder:
        cpu = float(await run_to_end([*command, KEYS, VALUES, load.rate, count, load.interval_ms], folder))
        handled, snapshots = (array("d", (folder / file).read_bytes()) for file in ("handled", "snapshots"))
    # Divide by the planned duration, so that a program that falls behind does not appear to use less CPU.
    return 1000 * p99_of(name, handled, snapshots, load), cpu / (load.warm_up + load.seconds)


def p99_of(program: str, handled: Sequence[float], snapshots: Sequence[float], load: Load) -> float:
    """Seconds from the instant at which a message was due until it has changed the state, after the warm-up.

    Raises:
        RuntimeError: The program has not done the work.
    """
    if min(handled) <= 0:
        raise RuntimeError(f"{program} has not handled every message")
    first = round(load.warm_up * load.rate)
    waits = sorted(at - number / load.rate for number, at in enumerate(handled[first:], first))
    taken = sum(at > load.warm_up for at in snapshots)
    due = int(1000 * load.seconds / load.interval_ms)
    if taken < due // 2:
        raise RuntimeError(f"{program} took {taken} of {due} snapshots; measure again when the machine is less busy")
    return waits[len(waits) * 99 // 100]
