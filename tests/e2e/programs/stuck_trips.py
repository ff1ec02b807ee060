"""Trips whose sagas need an operator. A trip's name says what goes wrong.

Usage: FOLDER. It prints ``ready``, and appends each request to FOLDER.txt.
"""

import asyncio
import sys
from pathlib import Path

from cleancut import DeadLetter, NotDone, Participant, Rejected, WorkflowContext, workflow

(FOLDER,) = sys.argv[1:]


def record(line: str) -> None:
    with Path(f"{FOLDER}.txt").open("a") as requests:
        requests.write(f"{line}\n")


def book_car(name: str) -> None:
    record(f"{name}: book car")


def return_car(name: str) -> None:
    if name == "no-refunds":
        raise NotDone("the agency has closed")
    record(f"{name}: return car")


def book_flight(name: str) -> str:
    if name.startswith("no-flights"):
        raise NotDone("the airline is down")
    if name == "no-refunds":
        raise Rejected("full")
    record(f"{name}: book flight")
    raise ConnectionError("the answer is lost")


def cancel_flight(name: str) -> None:
    record(f"{name}: cancel flight")


async def travel(ctx: WorkflowContext) -> None:
    async with ctx.saga() as saga:
        await saga.step(book_car, ctx.name, compensate=return_car)
        ticket = await saga.step(book_flight, ctx.name, compensate=cancel_flight)
    await ctx.step(record, f"{ctx.name}: ticket {ticket!r}")


@workflow
async def trip(ctx: WorkflowContext) -> None:
    await travel(ctx)


@workflow(failure=DeadLetter())
async def hurried(ctx: WorkflowContext) -> None:
    await travel(ctx)


async def main() -> None:
    async with Participant(hosts=[trip, hurried], folder=FOLDER) as worker:
        for name in ("unanswered", "no-refunds"):
            await worker.client.start(trip, name)
        for name in ("timed-out", "no-flights-1", "no-flights-2"):
            await worker.client.start(hurried, name)
        print("ready", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
