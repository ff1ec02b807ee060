"""A program whose messages end its process in many ways: ``harmful_program.py FOLDER SCENARIO [WAY] [DURABILITY]``.

It prints one line of JSON for each thing that the tests wait for.
"""

import asyncio
import ctypes
import json
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path

from participant import Agent, BlockingContext, Context, DeadLetter, Participant, Stop, handler
from participant.agents.failures import isolation

FOLDER, SCENARIO, WAY, DURABILITY = [*sys.argv[1:], "", ""][:4]
FIXED = Path(FOLDER + ".fixed")
"""If this file is there, nothing kills the process, and no turn lasts."""
BEGUN = threading.Event()
"""The long step has begun."""


def say(**what):
    print(json.dumps(what), flush=True)


class Panic(BaseException):
    pass


def die():
    if FIXED.exists():
        return
    if WAY == "plain":
        os._exit(3)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    if WAY == "child":
        # It stands for a child that runs out of memory, and with which the whole container is ended.
        subprocess.run(["sh", "-c", f"sleep 0.1; kill -SEGV {os.getpid()}; sleep 0.1"], check=False)
    if WAY == "panic":
        raise Panic
    ctypes.string_at(0)


def die_later():
    BEGUN.wait(0.3)  # The long step does not begin while this turn runs alone.
    die()


def die_in_bare_thread():
    thread = threading.Thread(target=die_later)
    thread.start()
    thread.join()


async def die_in_anyio():
    """Its thread was started by another turn."""
    import anyio.to_thread

    await anyio.to_thread.run_sync(die_later)


async def start_servers():
    import anyio.to_thread

    await anyio.to_thread.run_sync(int)
    start_servers.child = await asyncio.create_subprocess_exec("cat", stdin=subprocess.PIPE)
    threading.Thread(target=ctypes.CDLL(None).pause, daemon=True).start()


async def die_in_task():
    await asyncio.to_thread(BEGUN.wait, 0.3)
    die()


def last_long(*, busy=False):
    say(begun=True)
    BEGUN.set()
    while not FIXED.exists():
        sum(range(20_000)) if busy else time.sleep(600)


@dataclass
class Plain:
    bad: bool = False


@dataclass
class Awaits:
    what: str


@dataclass
class Blocks:
    pass


class Worker(Agent, kind="worker"):
    failure = DeadLetter()

    async def on_start(self, ctx: Context) -> None:
        if WAY == "on_start" and self.id == "worker/bad":
            await die_in_task()

    @handler
    def on_plain(self, ctx: Context, plain: Plain) -> str:
        if plain.bad:
            die()
        return "served"

    @handler(blocking=True)
    def on_blocks(self, ctx: BlockingContext, blocks: Blocks) -> None:
        die_later()

    @handler
    async def on_awaits(self, ctx: Context, awaits: Awaits) -> str:
        match awaits.what:
            case "step" | "child":
                await ctx.step(die_later, idempotent=True)
            case "thread":
                await asyncio.to_thread(die_later)
            case "bare thread":
                await ctx.step(die_in_bare_thread, idempotent=True)
            case "anyio":
                await die_in_anyio()
            case "task" | "stop":
                await asyncio.gather(die_in_task())
            case "panic":
                await die_in_task()
            case "sleeps" | "busy":
                await ctx.step(last_long, busy=awaits.what == "busy", idempotent=True)
            case "asks":
                if WAY in {"child", "anyio"}:
                    await start_servers()
                await ctx.ask("Go?", answer=bool)
            case "undoes":
                await ctx.step(say, booked=True)
                try:
                    await asyncio.gather(ctx.ask("Go?", answer=bool), ctx.call("worker/asks", Plain()))
                except BaseException:
                    await ctx.step(say, undone=True, name="undo")
                    raise
            case "holds the loop":
                last_long()
        return "done"


class Ordered(Worker, kind="ordered"):
    failure = Stop()


def make():
    return Participant(hosts=[Worker, Ordered], folder=FOLDER, durability=DURABILITY)


def report(team):
    say(
        dead={letter.agent: letter.reason for letter in team.dead_letters},
        stopped=dict(team.stopped),
        questions=len(team.questions()),
    )


async def wait_for(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - there is no event for all of them
            await asyncio.sleep(0.02)


async def killer(*innocents):
    """One message kills the process, beside turns that do nothing wrong."""
    async with make() as team:
        for what in innocents:
            await team.ingest(f"worker/{what}", Awaits(what), token=what)
        message = {"plain": Plain(bad=True), "blocking": Blocks(), "on_start": Plain()}.get(WAY, Awaits(WAY))
        await team.ingest("ordered/bad" if WAY == "stop" else "worker/bad", message, token="bad")
        await wait_for(lambda: team.dead_letters or team.stopped or team._lifetime.ended.is_set())
        team._lifetime.check()
        assert await team.call("worker/other", Plain()) == "served"
        report(team)
        FIXED.touch()  # noqa: ASYNC240
        if team.dead_letters:
            await team.retry_dead_letters()
            await wait_for(lambda: not team._driver.roster.get("worker/bad").mailbox)
            report(team)
        os._exit(0)


async def long_turn():
    async with make() as team:
        say(reply=await team.call("worker/long", Awaits(WAY), token="long"))
        report(team)


async def ends():
    """The main function returns, or a task of the program exits, while the participant runs in the background."""
    team = make()
    if WAY == "run":
        ends.background = asyncio.create_task(team.run())
        await wait_for(lambda: team.session and team._lifetime.member.is_set())
    else:
        await team.__aenter__()
    for what in ("asks", "undoes"):
        await team.ingest(f"worker/{what}", Awaits(what), token=what)
    await wait_for(lambda: len(team.questions()) + len(team.dead_letters) == 2)
    report(team)
    if WAY == "exit":
        asyncio.get_running_loop().call_soon(sys.exit, 0)
        await asyncio.Event().wait()


if SCENARIO == "signal":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(5))
isolation.ALONE_NS = 1_000_000_000
SCENARIOS = {
    "killer": lambda: killer("asks", "sleeps"),
    "killer and busy": lambda: killer("busy"),
    "long": long_turn,
    "signal": long_turn,
    "ends": ends,
}
asyncio.run(SCENARIOS[SCENARIO]())
