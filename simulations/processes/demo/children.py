"""Starts, monitors and stops child processes, which never outlive this process."""

from __future__ import annotations

import asyncio
import ctypes
import os
import signal
import sys
from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping
    from pathlib import Path

PR_SET_PDEATHSIG = 1
TERM_GRACE_SECONDS = 5.0


def _die_with_parent() -> None:
    """Ask the kernel to kill this child when its parent exits. Runs before exec, and has an effect only on Linux."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


class Child:
    """One process of the cluster.

    Attributes:
        name: Name in messages.
        log: The file that receives its standard error.
    """

    def __init__(
        self,
        name: str,
        process: asyncio.subprocess.Process,
        log: Path,
        spawn: Callable[[], Awaitable[asyncio.subprocess.Process]],
    ) -> None:
        self._spawn = spawn
        self.name = name
        self.log = log
        self._process = process
        self.ended_on_purpose = False

    @property
    def pid(self) -> int:
        """Process id."""
        return self._process.pid

    @property
    def running(self) -> bool:
        """Whether the process runs."""
        return self._process.returncode is None

    @property
    def returncode(self) -> int | None:
        """Exit code; None while the process runs."""
        return self._process.returncode

    def kill(self) -> None:
        """Send SIGKILL."""
        self.ended_on_purpose = True
        if self.running:
            self._process.kill()

    def signal(self, number: signal.Signals) -> None:
        """Send another signal, if the process runs."""
        if self.running:
            self._process.send_signal(number)

    async def write_line(self, line: str) -> None:
        """Write a line to its standard input."""
        assert self._process.stdin is not None
        self._process.stdin.write(line.encode() + b"\n")
        await self._process.stdin.drain()

    async def read_line(self) -> str:
        """Read the next line of its standard output; "" at the end."""
        assert self._process.stdout is not None
        return (await self._process.stdout.readline()).decode().rstrip("\n")

    async def stop(self) -> None:
        """Send SIGTERM, and SIGKILL if the process does not end in time."""
        self.ended_on_purpose = True
        if not self.running:
            return
        self._process.terminate()
        try:
            await asyncio.wait_for(self._process.wait(), TERM_GRACE_SECONDS)
        except TimeoutError:
            self._process.kill()
            await self._process.wait()

    async def start_again(self) -> None:
        """Start the same program, after the process has ended."""
        self.close_input()
        self._process = await self._spawn()
        self.ended_on_purpose = False

    def close_input(self) -> None:
        """Close its standard input."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    async def wait(self) -> int:
        """Wait until the process has ended."""
        return await self._process.wait()

    def last_lines(self, count: int = 12) -> str:
        """The end of its log, for error messages."""
        if not self.log.exists():
            return ""
        with self.log.open(encoding="utf-8", errors="replace") as file:
            return "".join(deque(file, maxlen=count))


async def start(
    name: str,
    arguments: list[str],
    *,
    log: Path,
    die_with_parent: bool = True,
    variables: Mapping[str, str] | None = None,
    user: str | None = None,
) -> Child:
    """Start a child process. Its standard error goes to `log`; its standard input and output are pipes.

    Args:
        name: Name in messages.
        arguments: Program and arguments.
        log: File to which standard error is appended.
        die_with_parent: End the child when this process ends.
        variables: Variables that are added to this process's environment.
        user: The OS user to run as; None keeps the current one.
    """
    before: Callable[[], None] | None = _die_with_parent if die_with_parent else None
    # A child must not become a worker of the fleet that the shell points to.
    environment = {**os.environ, "CLEANCUT_DATABASE": "", "PYTHONUNBUFFERED": "1", **(variables or {})}
    # Installed packages have compiled bytecode. Without it each start would also measure Python's compiler.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)

    async def spawn() -> asyncio.subprocess.Process:
        with log.open("ab") as errors:
            return await asyncio.create_subprocess_exec(
                *arguments,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=errors,
                preexec_fn=before,
                start_new_session=True,
                limit=1 << 22,
                env=environment,
                user=user,
            )

    return Child(name, await spawn(), log, spawn)
