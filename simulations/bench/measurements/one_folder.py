"""One folder: the time to the first durable step, steps a second, and the time from ``kill -9`` to the next step.

Measured: a program with ``folder=`` whose agents make nothing but steps. A step counts as durable when its agent begins the
next one. The program is killed while it makes steps as fast as it can.

References: half a second more than Python's own start, for the restart. If DBOS is installed (``pip install dbos``), the same
work with DBOS on SQLite, with its default settings and without telemetry.

Bound: the imports take 0.3 s. A step waits for two syncs, which all agents share.
"""

from __future__ import annotations

import asyncio
import importlib.util
import subprocess
import sys
import time
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from simulations.bench import programs
from simulations.bench.measure import Row, Settings, interleave, median, row_of, scratch_folder

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

NAME = "one-folder"
MANY = 64
LONG = 50
RESTART_SECONDS = 0.5
PATIENCE_SECONDS = 60


class _Figures(NamedTuple):
    first_step: float
    rate_of_one: float
    rate_of_long_turns: float
    rate_of_many: float
    restart: float


_CASES = (
    ("first durable step", "s", 1.0),
    ("1 agent, 1 step a turn", "steps/s", 1.0),
    (f"1 agent, {LONG} steps a turn", "steps/s", 1.0),
    (f"{MANY} agents, 1 step a turn", "steps/s", 1.0),
    ("kill -9 to the next step", "s", 0.7),
)


async def run(settings: Settings) -> list[Row]:
    """Measure Cleancut, and DBOS if it is there."""
    cycles, seconds = settings.pick(1, 5, 15), settings.pick(0.05, 1.0, 3.0)
    ours, rows = partial(_measure, "folder_steps", seconds), []
    if importlib.util.find_spec("dbos") is None:
        figures, notes = [await ours() for _ in range(cycles)], "; `pip install dbos` adds a comparison"
    else:
        pairs = await interleave(ours, partial(_measure, "dbos_steps", seconds), cycles)
        figures, notes = [each for each, _ in pairs], ""
        for index, (case, unit, bar) in enumerate(_CASES):
            samples = [(each[index], other[index]) for each, other in pairs]
            told = "{:.4g}, DBOS {:.4g}".format(*map(median, zip(*samples, strict=True)))
            rows.append(
                row_of(NAME, case, f"{unit} / DBOS", samples, bar=bar, at_least=unit != "s", unit=unit, notes=told)
            )
    restarts = [(each.restart, await _python_start() + RESTART_SECONDS) for each in figures]
    notes = f"{median([each.restart for each in figures]):.2f} s{notes}"
    metric = f"s / (Python's start + {RESTART_SECONDS} s)"
    return [*rows, row_of(NAME, "restart", metric, restarts, bar=1.0, unit="s", notes=notes)]


async def _measure(program: str, seconds: float) -> _Figures:
    with scratch_folder() as folder:
        began = time.perf_counter()
        async with _working(program, folder, 1) as steps:
            await steps.readexactly(2)
            first_step = time.perf_counter() - began
            rate_of_one = await _rate(steps, seconds)
            killed = time.perf_counter()
        async with _working(program, folder, 1) as steps:
            await steps.readexactly(1)
            restart = time.perf_counter() - killed
    long_turns, many = await _rate_of(program, 1, LONG, seconds), await _rate_of(program, MANY, 1, seconds)
    return _Figures(first_step, rate_of_one, long_turns, many, restart)


async def _rate_of(program: str, agents: int, length: int, seconds: float) -> float:
    with scratch_folder() as folder:
        async with _working(program, folder, agents, length) as steps:
            await steps.readexactly(2 * agents)
            return await _rate(steps, seconds)


@asynccontextmanager
async def _working(program: str, folder: Path, agents: int, length: int = 1) -> AsyncIterator[asyncio.StreamReader]:
    """Run a program, and kill it at the end. The stream has one byte for each step."""
    file, log = Path(programs.__file__).with_name(f"{program}.py"), folder / "log"
    with log.open("wb") as errors:
        child = await asyncio.create_subprocess_exec(
            sys.executable, file, str(agents), str(length), cwd=folder, stdout=subprocess.PIPE, stderr=errors
        )
    assert child.stdout is not None, "it has a pipe"
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            yield child.stdout
    except (asyncio.IncompleteReadError, TimeoutError) as error:
        raise RuntimeError(f"{program} makes no steps: {log.read_text(errors='replace')}") from error
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.communicate()


async def _rate(steps: asyncio.StreamReader, seconds: float) -> float:
    began, count = time.perf_counter(), 0
    while (took := time.perf_counter() - began) < seconds:
        count += len(await steps.readexactly(1))
    return count / took


async def _python_start() -> float:
    began = time.perf_counter()
    await (await asyncio.create_subprocess_exec(sys.executable, "-c", "pass")).wait()
    return time.perf_counter() - began
