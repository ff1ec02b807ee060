"""A workspace: CPU for saving a folder, and what an epoch stores of a change.

Measured: an agent with a workspace, in a program with ``folder=``. The first save is a complete turn that discovers the
files. Each later save is a step that changes a kilobyte in each of three files. That step's turn also scans the folder
when it starts and when it commits.

Reference: ``git add`` and ``git commit`` with a repository outside the folder. It is omitted if git is not installed.

Bound: one ``lstat`` for each file, and reading, hashing and compressing those that have changed.
"""

from __future__ import annotations

import json
import shutil
from typing import Any

from simulations.processes.bench.measure import Row, Settings, row_alone, row_of, scratch_folder
from simulations.processes.bench.running import python_program, run_to_end

NAME = "workspace"


async def _compare_with_git(settings: Settings, *, repository: bool) -> list[Row]:
    count, rounds, cycles = settings.pick((20, 1, 1), (10_000, 15, 1), (10_000, 15, 5))
    has_git = bool(shutil.which("git"))
    results = [await _run_once(count, 10_500, rounds, git=has_git, repository=repository) for _ in range(cycles)]
    prefix = "with its own .git: " if repository else ""
    rows = []
    for case, metric, selection, bar in (
        (f"CPU of the first save of {count:,} files with {count * 0.0105:.0f} MB", "turn", slice(1), 0.5),
        ("CPU of the epoch after it", "epoch", slice(1), None),
        ("CPU of a step that changes three of them", "step", slice(1, None), 0.7),
        ("CPU of the whole turn of that step", "turn", slice(1, None), None),
    ):
        ours, theirs = (
            [1000 * seconds for result in results for seconds in result[name][selection]] for name in (metric, "git")
        )
        if theirs:
            pairs = list(zip(ours, theirs, strict=True))
            rows.append(row_of(NAME, prefix + case, "Cleancut / git", pairs, bar=bar, against="git", unit="ms"))
        else:
            rows.append(row_alone(NAME, case, "ms", ours))
    return rows


async def run(settings: Settings) -> list[Row]:
    """Compare a typical folder with git, with and without its own .git. Then measure many files and one large file."""
    rows = await _compare_with_git(settings, repository=False)
    if shutil.which("git"):
        rows += await _compare_with_git(settings, repository=True)
    many, large = settings.pick((30, 2 * 10**6), (100_000, 10**9), (100_000, 10**9))
    for case, count, size in (
        (f"{many:,} files of 1 kB", many, 1000),
        (f"one file of {large // 10**6:,} MB", 1, large),
    ):
        result = await _run_once(count, size, settings.pick(1, 3, 3), git=False)
        rows += [
            row_alone(NAME, f"{case}: CPU of a step", "s", result["step"][1:]),
            row_alone(NAME, f"{case}: its epoch's packs", "kB", [stored / 1000 for stored in result["stored"][1:]]),
            row_alone(NAME, f"{case}: peak of memory, with the first save", "MB", [result["peak"] / 1e6]),
        ]
    return rows


async def _run_once(count: int, size: int, rounds: int, *, git: bool, repository: bool = False) -> dict[str, Any]:
    with scratch_folder() as folder:
        program = python_program("coder", count, size, rounds, int(git), int(repository))
        return dict(json.loads(await run_to_end(program, folder)))
