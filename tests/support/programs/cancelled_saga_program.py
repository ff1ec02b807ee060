"""A booking that fails while its bank is down. `cancel` cancels it and is killed. `retry` runs with the bank back."""

import asyncio
import os
import signal
import sys
from pathlib import Path

from cleancut import DeadLetter, NotDone, Participant, WorkflowContext, workflow

BOOK = Path("book")


def record(line: str) -> None:
    with BOOK.open("a") as book:
        book.write(f"{line}\n")


def do(what: str) -> None:
    if what == "payment" and sys.argv[1] == "cancel":
        raise NotDone("the bank is down")
    record(what)


def undo(what: str) -> None:
    record(f"undo {what}")


@workflow(failure=DeadLetter())
async def booking(ctx: WorkflowContext) -> None:
    async with ctx.saga() as saga:
        await saga.step(do, "seats", compensate=undo)
        await saga.step(do, "payment", compensate=undo)


async def main() -> None:
    async with Participant(hosts=[booking], folder="data") as participant:
        team = participant.client
        task = team.task("booking/7")
        if sys.argv[1] == "cancel":
            await team.start(booking, "7")
            await task.wait(timeout=60)
            await task.cancel()
            os.kill(os.getpid(), signal.SIGKILL)
        result = await team.retry_tasks(tokens=[task.token])
        command = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "cleancut", "dead-letters", "retry", "--agent", "booking/7", "--dir", "data"),
            stdout=sys.stderr,
        )
        assert await command.wait() == 0
        print(f"{result.retried} retried; {(await task.wait(timeout=60)).state}")


if __name__ == "__main__":
    asyncio.run(main())
