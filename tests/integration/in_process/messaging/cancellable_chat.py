"""A chat agent whose work can be cancelled, and its outside service."""

import asyncio
import contextlib
import time
from collections import Counter
from dataclasses import dataclass

from participant import Agent, BlockingContext, Context, Retry, handler, value
from tests.support.waiting import until


class World:
    """What steps do outside. A step whose name is in `slow` waits until it is taken out."""

    def __init__(self):
        self.begun = Counter()
        self.done = Counter()
        self.stopped = Counter()
        self.slow = set()
        self.broken = set()

    async def do(self, what):
        self.begun[what] += 1
        if what in self.broken:
            raise OSError(what)
        try:
            await until(lambda: what not in self.slow)
        except asyncio.CancelledError:
            self.stopped[what] += 1
            raise
        self.done[what] += 1
        return what


WORLD = World()


async def do(what: str) -> str:
    return await WORLD.do(what)


@dataclass
class Work:
    name: str
    waits: str = "model"
    cleans_up: bool = False


@dataclass
class Note:
    name: str


@dataclass
class Block:
    steps: bool


class Chat(Agent, kind="chat"):
    lines = value(list[str], default=[])
    failure = Retry(attempts=5)

    @handler
    async def on_work(self, ctx: Context, work: Work) -> str:
        self.lines.append(work.name)
        await ctx.step(do, f"book {work.name}")
        try:
            await self.wait(ctx, work)
            await ctx.step(do, f"send {work.name}")
        except asyncio.CancelledError:
            if not ctx.cancelled:
                raise
            if not work.cleans_up:
                ctx.write_off()
                raise
            await ctx.step(do, f"refund {work.name}", idempotent=True)
            self.lines.append("cleaned up")
            return "cleaned up"
        return "done"

    async def wait(self, ctx, work):
        match work.waits:
            case "model":
                await ctx.step(do, "model", repeatable=True)
            case "both":
                await asyncio.gather(ctx.step(do, "model", repeatable=True), ctx.step(do, "charge"), ctx.ask("well?"))
            case "charge":
                await ctx.step(do, "charge")
            case "question":
                await ctx.ask("well?")
            case "sleep":
                await ctx.sleep("2h")
            case "call":
                await ctx.call("chat/bob", Work("inner", "question", cleans_up=True))
            case "quick call":
                await ctx.call("chat/bob", Note(""))
            case "limit":
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(ctx.step(do, "model", repeatable=True), 0.05)

    @handler
    def on_note(self, ctx: Context, note: Note) -> None:
        self.lines.append(note.name)

    @handler(blocking=True)
    def on_block(self, ctx: BlockingContext, block: Block) -> str:
        self.lines.append("block")
        if not block.steps:
            WORLD.begun["thread"] += 1
            while not ctx.cancelled and not ctx.closed:
                time.sleep(0.002)
            return "unseen"
        try:
            return ctx.step(do, "model", repeatable=True)
        except asyncio.CancelledError:
            return ctx.step(do, "refund")
