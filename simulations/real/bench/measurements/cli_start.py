"""Start of the command: CPU time of ``--version``, ``--help`` and ``status``, against Python's own start.

Measured: user and system CPU time of the child process. ``status`` asks a coordinator that is not there and is refused at
once, which is all of its start and none of the network's time.

References, interleaved: ``python -c pass`` for the first two; ``python -c "import asyncio"`` for ``status``, which needs it.

Bound: Python's own start is 11 ms, and with click 3.2 times as much.
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
from pathlib import Path

from simulations.real.bench.measure import Row, Settings, interleave, row_of
from simulations.real.bench.peers.running import environment

NAME = "cli-start"


async def run(settings: Settings) -> list[Row]:
    """Measure all commands."""
    cycles = settings.pick(1, 7, 25)
    command = str(Path(sys.executable).with_name("cleancut"))
    cases = (
        ("--version", "python -c pass", "pass", 4.0),
        ("--help", "python -c pass", "pass", 4.0),
        ("status", "python -c 'import asyncio'", "import asyncio", 1.5),
    )
    rows = []
    for argument, shown, code, bar in cases:

        async def ours(argument: str = argument) -> float:
            return await asyncio.to_thread(_cpu_seconds, [command, argument])

        async def reference(code: str = code) -> float:
            return await asyncio.to_thread(_cpu_seconds, [sys.executable, "-c", code])

        samples = await interleave(ours, reference, cycles)
        rows.append(row_of(NAME, f"cleancut {argument}", f"CPU / {shown}", samples, bar=bar, unit="CPU-s"))
    return rows


def _cpu_seconds(command: list[str]) -> float:
    """CPU time of one child process alone."""
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))  # It does not listen, and nobody else can have its port.
        variables = environment() | {"CLEANCUT_COORDINATORS": f"127.0.0.1:{refusing.getsockname()[1]}"}
        child = subprocess.Popen(  # noqa: S603 - our own command
            command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, env=variables
        )
        _, _, usage = os.wait4(child.pid, 0)
    child.returncode = 0
    return usage.ru_utime + usage.ru_stime
