"""Starts the programs of `simulations.real.bench.programs`, and ends them."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from simulations.real.bench import programs

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

PROGRAMS: Final = Path(programs.__file__).parent
PATIENCE_SECONDS: Final = 600
_NOT_INHERITED: Final = ("CLEANCUT_", "DBOS", "BYTEWAX_", "FLINK_", "OTEL_", "PYTHONDONTWRITEBYTECODE")
"""These could change a program's settings, switch its telemetry on, or add Python's compiler to each start."""


def environment() -> dict[str, str]:
    """The variables of a program that is measured."""
    return {name: text for name, text in os.environ.items() if not name.startswith(_NOT_INHERITED)}


def python_program(name: str, python: str = sys.executable) -> list[str]:
    """The command of a program."""
    return [python, str(PROGRAMS / f"{name}.py")]


async def flink_program(jars: Sequence[Path], folder: Path) -> list[str]:
    """Compile Flink's jobs into a folder. Returns their command."""
    path = os.pathsep.join(map(str, (folder, *jars)))
    await run_to_end(["javac", "-proc:none", "-cp", path, "-d", folder, PROGRAMS / "FlinkJobs.java"], folder)
    return ["java", f"-Djava.io.tmpdir={folder}", "-cp", path, "FlinkJobs"]


@asynccontextmanager
async def running(
    command: Sequence[object], folder: Path
) -> AsyncIterator[tuple[asyncio.subprocess.Process, asyncio.StreamReader]]:
    """Run a program in a folder, and kill it at the end. Yields the process and its output.

    Raises:
        RuntimeError: It has ended too early, or hangs. The message has its log.
    """
    words, log = list(map(str, command)), folder / "log"
    with log.open("wb") as errors:
        child = await asyncio.create_subprocess_exec(
            *words, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, env=environment()
        )
    assert child.stdout is not None, "it has a pipe"
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            yield child, child.stdout
    except (EOFError, TimeoutError) as error:
        raise RuntimeError(f"{' '.join(words)} gave no result: {log.read_text(errors='replace')}") from error
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.communicate()


async def run_to_end(command: Sequence[object], folder: Path) -> bytes:
    """Run a program that ends by itself. Returns its output."""
    async with running(command, folder) as (child, output):
        printed = await output.read()
        if await child.wait():
            raise EOFError(f"exit code {child.returncode}")
    return printed
