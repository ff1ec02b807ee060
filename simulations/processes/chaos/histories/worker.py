"""One worker of a scenario: ``python -m ...worker FOLDER SETTINGS``. It is a client too, as one with a web page is."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from participant import Participant
from simulations.processes.chaos.histories import detour
from simulations.processes.chaos.histories.agents import Items, auction
from simulations.processes.chaos.histories.history import Recorder
from simulations.processes.chaos.histories.traffic import Targets, Traffic

if TYPE_CHECKING:
    from participant import Client


async def _make_requests(name: str, client: Client, folder: Path) -> None:
    while not (folder / "targets.json").exists():  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(0.2)
    targets = msgspec.json.decode((folder / "targets.json").read_bytes(), type=Targets)
    await Traffic(f"inside {name}", client, Recorder(folder), targets, folder).run()


async def _block_now_and_then(switch: Path) -> None:
    """Block the event loop for one second in four, while a file exists."""
    while True:
        await asyncio.sleep(3)
        if switch.exists():  # noqa: ASYNC240 - it blocks on purpose
            time.sleep(1)  # noqa: ASYNC251 - likewise


async def main(folder: Path, settings: dict[str, Any]) -> None:
    """Print a line once the worker has joined, and run until SIGTERM."""
    name = settings["id"]
    async with Participant(hosts=[Items, auction], **settings) as worker, asyncio.TaskGroup() as group:
        await worker.wait_member()
        sys.stdout.write("joined\n")
        requests = group.create_task(_make_requests(name, worker.client, folder))
        blocking = group.create_task(_block_now_and_then(folder / f"busy-{name}"))
        await worker.run()
        requests.cancel()
        blocking.cancel()


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    if os.environ.get(detour.VARIABLE):
        detour.install()
    asyncio.run(main(Path(sys.argv[1]), json.loads(sys.argv[2])))
