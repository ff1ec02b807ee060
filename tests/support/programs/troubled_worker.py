"""A worker of `tests.support.clusters.workers` whose turns wait for files, and can kill their process."""

import asyncio
import ctypes
import json
import logging
import os
import resource
import secrets
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from cleancut import Context, Participant, handler
from participant.agents.failures import isolation
from participant.runtime.execution.turn_log.log import TurnLog
from tests.support.programs import worker_program
from tests.support.programs.worker_program import Add, Where, serve


@dataclass
class Crash:
    """Adds a line to a file, and has a segfault."""

    file: str
    in_step: bool = False


@dataclass
class Wait:
    """Adds a line to a file, and waits in a step until that is deleted."""

    file: str


@dataclass
class Draw:
    """Replies with a random value, so a different reply reveals that the turn was rolled back and ran again."""


def note(file: str) -> None:
    with open(file, "a") as lines:
        lines.write(f"{os.getpid()}\n")


def crash(file: str) -> None:
    note(file)
    ctypes.string_at(0)


def wait(file: str) -> None:
    note(file)
    while Path(file).exists():
        time.sleep(0.2)


class Counter(worker_program.Counter, kind="counter"):
    @handler
    async def on_crash(self, ctx: Context, message: Crash) -> None:
        if message.in_step:
            await ctx.step(crash, message.file, repeatable=True)
        crash(message.file)

    @handler
    async def on_wait(self, ctx: Context, message: Wait) -> str:
        await ctx.step(wait, message.file, repeatable=True)
        return "done"

    @handler
    def on_draw(self, ctx: Context, message: Draw) -> str:
        return secrets.token_hex(8)


class Desk(Counter, kind="desk"):
    pass


def die_before_the_log_begins(incarnation: int, start_over=TurnLog.start_over) -> None:
    def dying(self, hosts, **how):
        if how["incarnation"] == incarnation:
            os._exit(9)
        start_over(self, hosts, **how)

    TurnLog.start_over = dying


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(name)s %(message)s")
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    isolation.ALONE_NS = 1_000_000_000
    settings = json.loads(sys.argv[1])
    die_before_the_log_begins(settings.pop("dies_in", 0))
    participant = Participant(*map(Desk, settings.pop("desks", ())), hosts=[Counter], takes=[Desk], **settings)
    asyncio.run(serve(participant, {cls.__name__: cls for cls in (Add, Where, Crash, Wait, Draw)}))
