"""An order that is killed in each of its compensations. Argument: the form. Run it until it exits with 0."""

import asyncio
import os
import signal
import sys
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, Participant, Rejected, StepFailed, WorkflowContext, handler, value, workflow

BOOK = Path("book")


def write_once(what: str, token: str) -> bool:
    """Record a request as a service with idempotency keys does. Return whether it is new."""
    line = f"{what}: {token}\n"
    is_new = line not in BOOK.read_text()
    if is_new:
        BOOK.write_text(BOOK.read_text() + line)
    return is_new


def do(what: str, token: str) -> None:
    if what == "ship":
        raise StepFailed("no such address")
    write_once(what, token)


def undo(what: str, token: str) -> None:
    if write_once(f"undo {what}", token):
        os.kill(os.getpid(), signal.SIGKILL)


@dataclass
class Buy:
    pass


@dataclass
class Reserve:
    cents: int


class Budget(Agent, kind="budget"):
    reserved = value(int, default=0)

    @handler
    async def on_reserve(self, ctx: Context, reserve: Reserve) -> int:
        self.reserved += reserve.cents
        if reserve.cents < 0:
            await ctx.step(undo, "reserve", idempotent=True)
        return self.reserved


async def buy(ctx: Context) -> None:
    async with ctx.saga() as saga:
        await saga.call("budget/it", Reserve(5), compensate=Reserve(-5))
        for what in ("order", "pay", "ship"):
            await saga.step(do, what, compensate=undo, idempotent_compensation=True)


@workflow
async def purchase(ctx: WorkflowContext) -> None:
    await buy(ctx)


class Buyer(Agent, kind="buyer"):
    @handler
    async def on_buy(self, ctx: Context, message: Buy) -> None:
        await buy(ctx)


async def main(form: str) -> None:
    async with Participant(hosts=[purchase, Buyer, Budget], folder="data") as participant:
        team = participant.client
        try:
            if form == "workflow":
                await (await team.start(purchase, "7")).result(60)
            else:
                await team.call("buyer/ann", Buy(), token="7")
        except Rejected as rejected:
            print(rejected)
        print("reserved:", await team.call("budget/it", Reserve(0)))


if __name__ == "__main__":
    BOOK.touch()
    asyncio.run(main(sys.argv[1]))
