"""An agent whose turns wait long enough to be suspended."""

import asyncio
from collections import Counter

import msgspec

from participant import (
    Agent,
    CallDeadlock,
    CallFailed,
    CallTimeout,
    Context,
    QuestionExpired,
    current,
    handler,
    value,
)
from participant.agents.steps.rules import WithSteps
from tests.integration.in_process.sleep.sleeping_guests import Do

ANN = "case/ann"
BOB = "case/bob"
CY = "case/cy"
RUNS = Counter()
PAID = Counter()


class Block(msgspec.Struct):
    pass


async def pay(what: str) -> None:
    PAID[what] += 1


async def inside() -> int:
    await current().step(pay, "inside")
    return await current().ask("how many?", answer=int)


async def with_token(*, token: str) -> int:
    return await inside()


async def never() -> None:
    await asyncio.get_running_loop().create_future()


async def limited(ctx):
    async with asyncio.timeout(3600):
        await ctx.ask("how many?")


WAITS = {
    "nothing": lambda ctx: asyncio.sleep(0),
    "ask": lambda ctx: ctx.ask("how many?", answer=int),
    "expire": lambda ctx: ctx.ask("how many?", timeout=5000),
    "sleep": lambda ctx: ctx.sleep(5000),
    "node": lambda ctx: ctx.step(inside, repeatable=True),
    "call": lambda ctx: ctx.call(BOB, Do("ask"), timeout=None),
    "hurry": lambda ctx: ctx.call(BOB, Do("ask"), timeout=5000),
    "round": lambda ctx: ctx.call(BOB, Do("on"), timeout=None),
    "on": lambda ctx: ctx.call(CY, Do("ask back"), timeout=None),
    "back": lambda ctx: ctx.call(ANN, Do("nothing"), timeout=None),
}
STAYS = {
    "tool": lambda ctx: ctx.step(inside, resolve=WithSteps(lambda _: True)),
    "token": lambda ctx: ctx.step(with_token, idempotent=True),
    "step-limit": lambda ctx: ctx.step(inside, repeatable=True, timeout=3600),
    "limit": limited,
    "pause": lambda ctx: asyncio.gather(ctx.ask("how many?"), asyncio.sleep(3600)),
    "own-work": lambda ctx: asyncio.gather(ctx.ask("how many?"), never()),
}


class Case(Agent, kind="case", sleeps_while_waiting=True):
    did = value(list[str], default=[])

    @handler
    async def on_do(self, ctx: Context, do: Do) -> str:
        RUNS[self.id] += 1
        self.did.append(do.what)
        if do.what != "sleep":  # the end of its sleep is then all that this turn has recorded
            await ctx.step(pay, f"{self.id} {do.what}")
        try:
            for word in do.what.split():
                result = str(await (WAITS | STAYS)[word](ctx))
        except (QuestionExpired, CallTimeout, CallDeadlock, CallFailed) as error:
            result = type(error).__name__
        except asyncio.CancelledError:
            if ctx.cancelled:
                await ctx.step(pay, "refund")
                ctx.write_off()
            raise
        self.did.append(result)
        ctx.stream(Do(self.id))
        return result

    @handler(blocking=True)
    def on_block(self, ctx, block: Block) -> None:
        self.did.append("block")
        self.did.append(str(ctx.ask("how many?", answer=int)))
