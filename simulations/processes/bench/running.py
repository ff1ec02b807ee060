"""Starts and stops the programs in `simulations.processes.bench.programs`, and the servers of compared systems."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from simulations.processes.bench import programs

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

PROGRAMS: Final = Path(programs.__file__).parent
PATIENCE_SECONDS: Final = 600
_LINE_BYTES: Final = 1 << 26
_NOT_INHERITED: Final = (
    *("AWS_", "BYTEWAX_", "CLEANCUT_", "DBOS", "LANGCHAIN_", "LANGSMITH_", "OTEL_", "PG", "RESTATE_", "TEMPORAL_"),
    *("ALL_PROXY", "HTTP_PROXY", "HTTPS_PROXY", "PYTHONDONTWRITEBYTECODE"),
)
"""Variables that could change settings, send traffic off this machine, or add bytecode compilation to each start."""


def environment() -> dict[str, str]:
    """The variables of a process that is measured."""
    kept = {name: text for name, text in os.environ.items() if not name.upper().startswith(_NOT_INHERITED)}
    return {**kept, "DO_NOT_TRACK": "true"}


def python_program(name: str, *arguments: object, python: str = sys.executable) -> list[object]:
    """The command of a program."""
    return [python, "-m", f"programs.{name}", *arguments]


class Program(NamedTuple):
    """A process, and the file with its standard error."""

    process: asyncio.subprocess.Process
    command: str
    log: Path

    def write_line(self, line: str) -> None:
        """Write a line to the program."""
        assert self.process.stdin is not None, "it has a pipe"
        self.process.stdin.write(f"{line}\n".encode())

    async def line(self) -> str:
        """Read the program's next line."""
        assert self.process.stdout is not None, "it has a pipe"
        with suppress(TimeoutError):
            if line := await asyncio.wait_for(self.process.stdout.readline(), PATIENCE_SECONDS):
                return line.decode()
        raise self.failure()

    def failure(self) -> RuntimeError:
        """The error for a program that has ended too early, or hangs."""
        return RuntimeError(f"{self.command} gave no result:\n{self.log.read_text(errors='replace')[-4000:]}")


@asynccontextmanager
async def running(
    command: Sequence[object],
    folder: Path,
    variables: Mapping[str, str] | None = None,
    *,
    server: bool = False,
    user: str | None = None,
    end_with: signal.Signals = signal.SIGKILL,
) -> AsyncIterator[Program]:
    """Run a program in a folder, and signal its process group on exit. A `server`'s stdout also goes to its log."""
    arguments = list(map(str, command))
    log = folder / f"{os.urandom(4).hex()}.log"
    path = os.pathsep.join(filter(None, (str(PROGRAMS.parent), os.environ.get("PYTHONPATH"))))
    with log.open("wb") as errors:
        child = await asyncio.create_subprocess_exec(
            *arguments,
            cwd=folder,
            env={**environment(), "PYTHONPATH": path, **(variables or {})},
            stdin=subprocess.PIPE,
            stdout=errors if server else subprocess.PIPE,
            stderr=errors,
            limit=_LINE_BYTES,
            start_new_session=True,
            user=user,
        )
    try:
        yield Program(child, " ".join(arguments), log)
    finally:
        if child.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(child.pid, end_with)
        await child.communicate()


async def run_to_end(command: Sequence[object], folder: Path, *, user: str | None = None) -> str:
    """Run a program that ends by itself. Returns what it has printed."""
    async with running(command, folder, user=user) as program:
        with suppress(TimeoutError):
            printed, _ = await asyncio.wait_for(program.process.communicate(), PATIENCE_SECONDS)
            if not program.process.returncode:
                return printed.decode()
        raise program.failure()
