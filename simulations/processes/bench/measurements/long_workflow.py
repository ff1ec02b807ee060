"""A workflow that polls every five minutes: how its CPU grows, and how long its replay blocks other agents.

Measured: the CPU for 5,000 rounds of one step and one sleep, on a test clock, with an epoch in each round. And the
most CPU between two rounds of the event loop while such a workflow wakes and replays.

Reference: 500 rounds. For the stall, 50 ms.

Bound: ten times the rounds cost ten times the CPU.
"""

from __future__ import annotations

import asyncio
import gc
import time
from typing import Final

from participant import WorkflowContext, workflow
from participant.testing import Cluster
from simulations.processes.bench.measure import Row, Settings, longest_gaps, row_of
from simulations.processes.bench.programs.counter import Add

NAME = "long-workflow"
_PERIOD_SECONDS: Final = 300
_STALL_MS_MAX: Final = 50


async def run(settings: Settings) -> list[Row]:
    """Measure the lengths alternately."""
    short, cycles = settings.pick((2, 1), (500, 1), (500, 3))
    lengths = (short, 2 * short, 10 * short)
    results = [{rounds: await _measure(rounds) for rounds in lengths} for _ in range(cycles)]
    cpu = [(result[10 * short][0], result[short][0]) for result in results]
    case = f"CPU for {10 * short:,} rounds"
    rows = [row_of(NAME, case, "long / short", cpu, bar=12, against=f"{short:,} rounds", unit="s")]
    for rounds in lengths[1:]:
        stalls = [(1000 * result[rounds][1], _STALL_MS_MAX) for result in results]
        case = f"longest stall in a replay of {rounds:,} rounds"
        rows.append(row_of(NAME, case, "stall / goal", stalls, bar=1, against="the goal", unit="ms"))
    return rows


async def _check(number: int) -> int:
    return number


async def _measure(rounds: int) -> tuple[float, float]:
    """Return the CPU seconds of the rounds, and of the longest stall in their replay."""
    replayed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    runs = 0

    @workflow
    async def poll(ctx: WorkflowContext) -> None:
        nonlocal runs
        runs += 1
        for number in range(rounds):
            await ctx.step(_check, number, repeatable=True)
            await ctx.sleep(_PERIOD_SECONDS)
        await ctx.receive(Add)
        replayed.set_result(None)
        await ctx.receive(Add)

    async with Cluster(hosts=[poll]) as cluster:
        # Keep the benchmark's own objects out of the garbage collector's work.
        gc.collect()
        gc.freeze()
        began = time.process_time()
        await cluster.client.start(poll, "1")
        for _ in range(rounds):
            await cluster.advance(_PERIOD_SECONDS)
            await cluster.epoch()
        cpu = time.process_time() - began

        await cluster.advance("3d")
        await cluster.epoch()
        await cluster.advance("1h")
        runs = 0
        # Other threads count too, since they can hold the GIL.
        (_, stall), _ = await asyncio.gather(longest_gaps(replayed, time.process_time), cluster.send("poll/1", Add(1)))
        assert runs == 1, "it had left memory"
    return cpu, stall
