"""An agent that streams words to its callers."""

import asyncio
import threading
from collections import Counter
from dataclasses import dataclass

import pytest

from participant import (
    Agent,
    Backoff,
    BlockingContext,
    Context,
    Retry,
    current,
    handler,
)
from protocol.errors import Unsavable
from protocol.limits import STREAM_ITEM_BYTES_MAX
from tests.support.waiting import until

RUNS = Counter()
HELD = set()
SOON = Retry(attempts=3, backoff=Backoff(first=0.02))


@pytest.fixture(autouse=True)
def fresh():
    RUNS.clear()
    HELD.clear()


@dataclass
class Tell:
    how: str
    to: tuple[str, ...] = ()


@dataclass
class TellInThread:
    pass


@dataclass
class Word:
    text: str


async def words(name: str, failures: int = 0) -> str:
    RUNS[name] += 1
    current().stream(f"{name}1")
    await until(lambda: name not in HELD)
    if RUNS[name] <= failures:
        raise OSError(name)
    current().stream(f"{name}2")
    return name


def plain_words() -> None:
    current().stream("thread1")
    current().blocking.stream("thread2")


class Teller(Agent, kind="teller"):
    failure = SOON

    @handler
    async def on_tell(self, ctx: Context, tell: Tell) -> str:
        if tell.to:
            ctx.stream(f"{ctx.self_id} calls")
            answer = await ctx.call(tell.to[0], Tell(tell.how, tell.to[1:]), answer=str)
            ctx.stream(f"{ctx.self_id} has it")
            return answer
        return await getattr(self, tell.how)(ctx) or "done"

    @handler(blocking=True)
    def on_tell_in_thread(self, ctx: BlockingContext, _: TellInThread) -> None:
        ctx.stream("blocking")
        ctx.step(plain_words)
        current().stream("last")

    async def everywhere(self, ctx):
        ctx.stream(Word("handler"))
        await ctx.step(words, "model", repeatable=True)
        await ctx.step(words, "once")
        await ctx.step(plain_words)
        await ctx.step(plain_words, idempotent=True)
        ctx.stream({"last": [1, b"\xff"]})
        with pytest.raises(Unsavable, match="streamed item"):
            ctx.stream(object())

    async def model(self, ctx):
        return await ctx.step(words, "model", repeatable=True)

    async def flaky_step(self, ctx):
        ctx.stream("before")
        flaky = ctx.step(words, "flaky", 1, repeatable=True, retry=SOON)
        await asyncio.gather(ctx.step(words, "steady", repeatable=True), flaky)

    async def flaky_turn(self, ctx):
        if not ctx.committed:
            ctx.stream("committed")
            await ctx.commit()
        RUNS["turn"] += 1
        if RUNS["turn"] == 1:
            ctx.stream("void")
            await until(lambda: "turn" not in HELD)
            raise OSError("once")

    async def too_slow(self, ctx):
        late = threading.Event()

        def model() -> None:
            RUNS["slow"] += 1
            if RUNS["slow"] == 1:
                late.wait(10)
                ctx.stream("late")
                RUNS["late"] += 1
            else:
                late.set()

        async def wait() -> None:
            await until(lambda: RUNS["late"])

        await ctx.step(model, repeatable=True, retry=SOON, timeout=0.2)
        await ctx.step(wait)

    async def flood(self, ctx):
        for number in range(3_000):
            ctx.stream([number, "x" * 4_000])
        ctx.stream("x" * STREAM_ITEM_BYTES_MAX)

    async def at_once(self, ctx):
        ctx.stream("now")
        await ctx.step(plain_words, repeatable=True)
        RUNS["at once"] += 1

    async def asks(self, ctx):
        ctx.stream(ctx.input_token)
        return await ctx.ask("well?", answer=str)


async def gathered(stream, release_at=None):
    """All items. What is held continues when `release_at` has come."""
    items = []
    async for item in stream:
        items.append(item)
        if item == release_at:
            HELD.clear()
    return items
