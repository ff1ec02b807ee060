"""Runs an operator's commands against a real cluster."""

import asyncio
import json
import sys
from typing import Any

from tests.support.clusters.cli_cluster import ENVIRONMENT, ROOT
from tests.support.clusters.operator_world import Shop


class Ended:
    """How a command ended."""

    def __init__(self, code: int, out: str, err: str) -> None:
        self.code = code
        self.out = out
        self.err = err

    @property
    def document(self) -> Any:
        return json.loads(self.out)


async def cleancut(world: Shop, *arguments: str) -> Ended:
    """The command in a process of its own; the participants live in this one."""
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "coordinator.cli",
        "--coordinators",
        ",".join(coordinator.http for coordinator in world.made.coordinators),
        "--secret-file",
        str(world.made.secret_file),
        *arguments,
        cwd=ROOT,
        env=ENVIRONMENT,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await asyncio.wait_for(child.communicate(), 60)
    assert child.returncode is not None
    assert b"Traceback" not in err, err.decode()
    return Ended(child.returncode, out.decode(), err.decode())
