"""Reads what an operator sees: alerts, metrics and the output of commands."""

from __future__ import annotations

import asyncio
import json
import sys


async def cleancut(made, at, *words):
    where = "--coordinators", at.http, "--secret-file", str(made.secret_file)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "coordinator.cli", *words, *where, stdout=asyncio.subprocess.PIPE
    )
    try:
        out, _ = await asyncio.wait_for(process.communicate(), 30)
    finally:
        if process.returncode is None:
            process.kill()
    return process.returncode, out.decode()


async def metrics(made, at):
    return str((await made.call("GET", "/metrics", at=at))[1])


async def told(made, at, kind, agent):
    async with (
        asyncio.timeout(20),
        made.session.get(
            f"http://{at.http}/v1/events?since=0", headers={"Authorization": f"Bearer {made.keys.token('viewer')}"}
        ) as response,
    ):
        async for line in response.content:
            event = json.loads(line[5:]) if line.startswith(b"data:") else {}
            if (event.get("kind"), event.get("agent")) == (kind, agent):
                return event
    raise AssertionError("the stream has ended")
