"""Measures a program that makes durable steps. A step counts as durable when its agent begins the next one."""

from __future__ import annotations

import itertools
import struct
import time
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.real.bench.measure import median, scratch_folder
from simulations.real.bench.peers.running import running

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Sequence

MANY: Final = 64
LONG: Final = 50


class Steps(NamedTuple):
    """The figures of one cycle. Times are seconds."""

    first_step: float
    restart: float
    step: float
    """Median time from one step to the next, in long turns of one agent."""
    steps_per_cpu_second: float
    """Of many agents with long turns."""
    turns_per_cpu_second: float
    """Of many agents whose turns have one step."""
    turns_of_one: float
    """Turns with one step, each second."""
    turns_of_many: float


class _Step(NamedTuple):
    at: float
    cpu: float


async def measure_steps(command: Sequence[str], seconds: float) -> Steps:
    """Start the program, kill it at work, and start it again. Then run it with more agents and longer turns."""
    with scratch_folder() as folder:
        began = time.monotonic()
        async with running([*command, 1, 1], folder) as (_, output):
            one = await _window(output, 1, seconds)
            killed = time.monotonic()
        async with running([*command, 1, 1], folder) as (_, output):
            restart = (await _next(output)).at - killed
    long = await _run(command, 1, LONG, seconds)
    many_long = await _run(command, MANY, LONG, seconds)
    many = await _run(command, MANY, 1, seconds)
    return Steps(
        first_step=one[0].at - began,
        restart=restart,
        step=median([after.at - before.at for before, after in itertools.pairwise(long)]),
        steps_per_cpu_second=_cpu_rate(many_long),
        turns_per_cpu_second=_cpu_rate(many),
        turns_of_one=_rate(one),
        turns_of_many=_rate(many),
    )


async def _run(command: Sequence[str], agents: int, length: int, seconds: float) -> list[_Step]:
    with scratch_folder() as folder:
        async with running([*command, agents, length], folder) as (_, output):
            return await _window(output, 2 * agents, seconds)


async def _window(output: asyncio.StreamReader, skipped: int, seconds: float) -> list[_Step]:
    for _ in range(skipped):
        await _next(output)
    steps = [await _next(output)]
    while steps[-1].at - steps[0].at < seconds:
        steps.append(await _next(output))
    return steps


async def _next(output: asyncio.StreamReader) -> _Step:
    return _Step(*struct.unpack("dd", await output.readexactly(16)))


def _cpu_rate(steps: Sequence[_Step]) -> float:
    return (len(steps) - 1) / (steps[-1].cpu - steps[0].cpu)


def _rate(steps: Sequence[_Step]) -> float:
    return (len(steps) - 1) / (steps[-1].at - steps[0].at)
