"""Beside its peers: durable steps against DBOS, latency under snapshots against Bytewax and Flink, a mesh against Flink.

Measured: small programs (`simulations.real.bench.programs`) that do the same work, each in a process of its own. They take turns,
in another order each cycle. docs/performance.md has the work and the settings.

References: those peers that are installed.

Bound: a step waits for two syncs, which all agents share. Messages come every millisecond, so their p99 is at least that.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from simulations.real.bench.measure import Row, Settings, interleave, row_of, scratch_folder
from simulations.real.bench.peers import table
from simulations.real.bench.peers.installed import find
from simulations.real.bench.peers.load import Load, measure_load
from simulations.real.bench.peers.mesh import mesh
from simulations.real.bench.peers.running import flink_program, python_program
from simulations.real.bench.peers.steps import MANY, measure_steps

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

T = TypeVar("T")

NAME = "peers"
_STEP_CASES: Final = (
    ("from the start to the first durable step", "s", 1.0),
    ("from `kill -9` to the next step", "s", 0.7),
    ("one durable step alone (median)", "s", 0.25),
    (table.STEPS, "steps/CPU-s", 50.0),
    ("the same with one step a turn", "steps/CPU-s", 50.0),
    ("turns of one step each second, 1 agent", "turns/s", 1.0),
    (f"turns of one step each second, {MANY} agents", "turns/s", 1.0),
)
"""Case, unit and bar for each field of `Steps`."""
_LATENCY_CASES: Final = (table.P99, "longest pause between these messages")
_LATENCY_BARS: Final = {"Bytewax": 0.15, "Flink": 0.8}


async def run(settings: Settings) -> list[Row]:
    """Compare with each peer that is there."""
    python = settings.peers_python or sys.executable
    versions, _, jars = find(python)
    rows: list[Row] = []

    def add(peer: str, case: str, unit: str, bar: float, samples: Sequence[tuple[float, float]]) -> None:
        metric = f"{unit} / {peer} {versions[peer]}"
        rows.append(row_of(NAME, case, metric, samples, bar=bar, at_least=unit != "s", unit=unit))

    if "DBOS" in versions:
        _say("durable steps")
        steps = partial(measure_steps, seconds=settings.pick(0.05, 1.0, 3.0))
        commands = {"DBOS": python_program("dbos_steps", python)}
        pairs = (await _in_turns(steps, "folder_steps", commands, settings.pick(1, 3, 15)))["DBOS"]
        for index, case in enumerate(_STEP_CASES):
            add("DBOS", *case, [(each[index], other[index]) for each, other in pairs])
    with scratch_folder() as folder:
        flink = await flink_program(jars, folder) if "Flink" in versions else []
        commands = {"Bytewax": python_program("bytewax_load", python), "Flink": [*flink, "load"]}
        if peers := {peer: command for peer, command in commands.items() if peer in versions}:
            _say("latency under snapshots")
            load = settings.pick(Load(0.3, warm_up=0.1, rate=500, interval_ms=200), Load(6), Load(20, warm_up=21))
            found = await _in_turns(partial(measure_load, load=load), "folder_load", peers, settings.pick(1, 3, 6))
            for index, name in enumerate(_LATENCY_CASES):
                for peer, both in found.items():
                    add(peer, name, "s", _LATENCY_BARS[peer], [(each[index], other[index]) for each, other in both])
        if flink:
            _say("snapshots of a mesh")
            add("Flink", table.MESH, "s", 1.0, await _meshes([*flink, "mesh"], settings))
    return rows


async def _in_turns(
    measure: Callable[[Sequence[str]], Awaitable[T]], ours: str, peers: Mapping[str, Sequence[str]], cycles: int
) -> dict[str, list[tuple[T, T]]]:
    """For each peer and cycle: the figures of our program, and those of the peer."""
    order = [(ours, python_program(ours)), *peers.items()]
    found = []
    for _ in range(cycles):
        found.append({name: await measure(command) for name, command in order})
        order.append(order.pop(0))
    return {peer: [(cycle[ours], cycle[peer]) for cycle in found] for peer in peers}


async def _meshes(flink: Sequence[str], settings: Settings) -> list[tuple[float, float]]:
    size, warm_up, cycles = settings.pick((4, 1, 1), (64, 40, 15), (64, 200, 50))
    async with mesh(flink, size, warm_up) as theirs, mesh(python_program("local_mesh"), size, warm_up) as ours:
        return await interleave(ours, theirs, cycles)


def _say(what: str) -> None:
    sys.stderr.write(f"measuring {what}\n")
