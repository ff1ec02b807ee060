"""The entry point of one agent's process in the quickstart demo, with or without Cleancut."""

from __future__ import annotations

import asyncio
import os

from cleancut.adapters import as_tool
from cleancut.quickstart.frameworks import BUILDERS, Tool
from cleancut.quickstart.story import READY
from cleancut.quickstart.wire import post, post_until_answered, serve
from participant import Participant


def _port(name: str) -> int:
    return int(os.environ[f"QUICKSTART_{name.upper()}"])


async def buy(item: str) -> str:
    """Pay for something at the shop."""
    return await post(_port("shop"), item)


def _over_http(name: str) -> Tool:
    async def ask(request: str) -> str:
        """Ask another agent, and get its answer."""
        return await post_until_answered(_port(name), request)

    ask.__name__ = f"ask_{name}"
    return ask


async def main(name: str, framework: str, folder: str) -> None:
    """Run until the process is killed. `folder` is the cluster's folder, or empty to run without Cleancut."""
    others = [as_tool(f"{other}/main") if folder else _over_http(other) for other in ("buyer", "courier")]
    agent = BUILDERS[framework](name, others if name == "desk" else [buy])
    if folder:
        async with Participant(agent.kind()("main"), id=name, folder=folder, durability="turn") as participant:
            await participant.wait_member()
            os.write(1, f"{READY}\n".encode())
            await participant.run()
    else:
        await serve(_port(name), agent.answer)
        os.write(1, f"{READY}\n".encode())
        await asyncio.Event().wait()
