"""A process that logs turns as fast as it can, and prints each number that it was told is durable; for tests that kill
it.

Arguments: folder, session.
"""

import asyncio
import os
import sys
from pathlib import Path

from participant.logs.recovery import LogIdentity
from participant.runtime.execution.turn_log.file import TurnLogFile
from participant.runtime.persistence.disk.folder import LocalFolder, WriterId
from participant.runtime.persistence.disk.log import Log
from participant.runtime.persistence.disk.log_files import LogFiles
from protocol.errors import FencedError, StoreError
from protocol.system.failpoints import arm_failpoints
from tests.support.fakes.turnlog_world import World


async def main(folder: Path, session: int) -> None:
    arm_failpoints(os.environ, ())
    local = LocalFolder(folder, "p1")
    life = WriterId(1, session)
    world = World()
    ended = asyncio.Event()

    def durable(number: int) -> None:
        os.write(1, f"{number}\n".encode())

    def failed(error: StoreError | FencedError) -> None:
        os.write(1, f"{type(error).__name__}\n".encode())
        ended.set()

    log = Log(LogFiles(local.files("log"), LogIdentity("demo", "p1"), owner=local, segment_bytes=20_000))
    log.turns.on_durable = durable
    log.turns.on_failure = failed
    await log.begin(life)
    logger = TurnLogFile(log.turns)
    replayed = logger.recover(world.hosts, now=0)
    world.arrived = replayed.received.get("q", 0)
    logger.record_writer(life, world.hosts.values())
    world.writer = logger.writer
    while not ended.is_set():
        for _ in range(3):
            world.arrive("worker/a", (("count", "", 1), ("append", "", 4)))
            world.run("worker/a")
        try:
            logger.flush()
        except StoreError, FencedError:
            # The log has failed between two turns of the loop; who listens is told by the next.
            await asyncio.wait_for(ended.wait(), 20)
            break
        await asyncio.sleep(0)


asyncio.run(main(Path(sys.argv[1]), int(sys.argv[2])))
