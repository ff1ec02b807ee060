"""A trip that is killed in a step's second attempt, and again in its compensation. Run it until it exits with 0."""

import asyncio
import os
import signal
import sys
from pathlib import Path

from cleancut import Backoff, CallFailed, Participant, Retry, WorkflowContext, workflow

BOOK = Path("book")


def count(what: str) -> int:
    return BOOK.read_text().splitlines().count(what)


async def write(what: str) -> None:
    with BOOK.open("a") as book:  # noqa: ASYNC230
        book.write(f"{what}\n")


def die() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


async def fly() -> None:
    await write("fly")
    if count("fly") == 2:
        die()
    if count("fly") <= 3:
        raise ConnectionError("the airline is down")


async def refund() -> None:
    if not count("refund"):
        await write("refund")
        die()


@workflow
async def hotel(ctx: WorkflowContext) -> None:
    await ctx.step(write, "reserve")
    try:
        await ctx.sleep("1h")
    finally:
        if ctx.cancelled:
            await ctx.step(write, "release")


@workflow
async def trip(ctx: WorkflowContext) -> str:
    child = await ctx.start(hotel, ctx.name)
    while (await ctx.step(lambda: count("reserve"), repeatable=True)) == 0:
        await ctx.sleep(0.05)
    try:
        async with asyncio.timeout(0.5):
            await ctx.sleep("1h")
    except TimeoutError:
        await ctx.step(write, "remind")
    try:
        await ctx.step(fly, idempotent=True, retry=Retry(attempts=2, backoff=Backoff(first=0.05)))
    except ConnectionError:
        await child.cancel()
        await ctx.step(refund, idempotent=True)
        raise
    return "booked"


async def main() -> None:
    async with Participant(hosts=[trip, hotel], folder="data") as participant:
        run = await participant.client.start(trip, "ann")
        try:
            await run.result(60)
        except CallFailed:
            command = [sys.executable, "-m", "cleancut", "task", "retry", run.token, "--dir", "data"]
            for options in ([], ["--confirm"]):
                await write(f"retry {options}")
                await (await asyncio.create_subprocess_exec(*command, *options)).wait()
        await write(await run.result(60))


if __name__ == "__main__":
    BOOK.touch()
    asyncio.run(main())
