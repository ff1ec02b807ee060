"""A participant whose handlers hold the event loop until the test releases them. Its argument is a folder."""

import asyncio
import ctypes
import fcntl
import json
import logging
import queue
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from participant import Agent, Context, Participant, handler, value

FOLDER = Path(sys.argv[1])
WARNINGS = queue.SimpleQueue()
logging.lastResort.addFilter(
    lambda record: " holds the event loop" not in record.getMessage() or not WARNINGS.put(record)
)


@dataclass(frozen=True)
class Hold:
    how: str


class Worker(Agent, kind="worker"):
    done = value(list[str], default=[])

    @handler
    def on_hold(self, ctx: Context, hold: Hold) -> None:
        with (FOLDER / "lock").open() as lock:
            if hold.how == "long":
                fcntl.flock(lock, fcntl.LOCK_SH)
            elif hold.how == "gil":
                # The monitor can look only once the GIL is free, so the handler stays in this line until it is named.
                _ = ctypes.PyDLL(None).flock(lock.fileno(), fcntl.LOCK_SH), WARNINGS.get(timeout=30)
            elif lock.read():
                time.sleep(0.7)
                ctx.send(ctx.self_id, hold)
                return
        self.done.append(hold.how)


async def main() -> None:
    known = json.loads((FOLDER / "cleancut.json").read_text())
    async with Participant(
        Worker("a"),
        id="busy",
        cluster=known["cluster"],
        coordinators=known["coordinators"],
        store=str(FOLDER / known["store"]),
        secret_file=str(FOLDER / known["secret_file"]),
        ca_file=str(FOLDER / "tls/ca.pem"),
        local=str(FOLDER / "local"),
    ) as participant:
        await participant.wait_member()
        print("member", flush=True)
        while True:
            for order in FOLDER.glob("hold.*"):  # noqa: ASYNC240 - a small folder
                order.unlink()
                await participant.ingest("worker/a", Hold(order.suffix[1:]))
            await asyncio.sleep(0.05)


asyncio.run(main())
