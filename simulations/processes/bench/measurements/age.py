"""Age: what a folder costs after 200,000 calls, and what a result of 20 kB costs.

Measured: a program with ``folder=`` whose 20 agents have answered 200,000 calls with idempotency keys. Its peak memory;
and after a restart, the CPU time to wake an agent and to list the newest 50 tasks. The rows of ``large-results`` count
all bytes that a program writes, including compaction, for calls whose step returns 20 kB of text as the reply.

Reference: the same after 20,000 calls.

Bound: a ratio of 1. A result must be written once before its step counts as done.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from simulations.processes.bench.measure import Row, Settings, round_robin, row_alone, row_of, scratch_folder
from simulations.processes.bench.running import python_program, run_to_end

if TYPE_CHECKING:
    from pathlib import Path

NAME = "age"


async def run(settings: Settings) -> list[Row]:
    """Measure both groups of rows."""
    return [*await _age(settings), *await _large_results(settings)]


async def _age(settings: Settings) -> list[Row]:
    calls, cycles = settings.pick((20, 1), (20_000, 9), (20_000, 15))
    with scratch_folder() as old, scratch_folder() as young:
        (old_memory,) = await _figures("aging", old, 10 * calls)
        (young_memory,) = await _figures("aging", young, calls)
        probes = {"old": partial(_figures, "aging", old, 0), "young": partial(_figures, "aging", young, 0)}
        results = await round_robin(probes, cycles)
    pairs = list(zip(results["old"], results["young"], strict=True))
    cases = (
        ("memory", "MB", [(old_memory, young_memory)]),
        ("CPU to wake an agent", "ms", [(aged[0], reference[0]) for aged, reference in pairs]),
        ("CPU for a page of tasks", "ms", [(aged[1], reference[1]) for aged, reference in pairs]),
    )
    against = f"after {calls:,} calls"
    return [
        row_of(NAME, f"{case} after {10 * calls:,} calls", "old / young", samples, bar=1.3, against=against, unit=unit)
        for case, unit, samples in cases
    ]


async def _large_results(settings: Settings) -> list[Row]:
    calls = settings.pick(20, 2_000, 10_000)
    with scratch_folder() as folder:
        written, memory = await _figures("large_results", folder, calls)
    return [
        row_alone(NAME, "large-results: written for a call that returns 20 kB", "kB", [written / calls / 1e3], 60),
        row_alone(NAME, f"large-results: peak memory with {calls:,} such calls", "MB", [memory / 1e6]),
    ]


async def _figures(program: str, folder: Path, calls: int) -> list[float]:
    return list(map(float, (await run_to_end(python_program(program, "folder", calls), folder)).split()))
