"""A payroll whose steps differ only in their closure.

Usage: FOLDER. It prints ``ready``, and appends each payment to FOLDER.txt.
"""

import asyncio
import sys
from pathlib import Path

from cleancut import Backoff, Participant, Retry, WorkflowContext, workflow

FOLDER = sys.argv[1]


async def pay(ctx: WorkflowContext, payee: str) -> None:
    def transfer() -> None:
        with Path(f"{FOLDER}.txt").open("a") as payments:
            payments.write(f"{payee}\n")

    await ctx.step(transfer)


@workflow(failure=Retry(attempts=200, backoff=Backoff(first=0.1, maximum=0.5)))
async def payroll(ctx: WorkflowContext) -> None:
    for payee in ("ann", "bob", "cat"):
        await pay(ctx, payee)
        await ctx.sleep(0.01)
    try:
        await ctx.ask("Close the month?")
    finally:
        if ctx.cancelled:
            await pay(ctx, "recall")


async def main() -> None:
    async with Participant(hosts=[payroll], folder=FOLDER) as worker:
        await worker.client.start(payroll, "may")
        print("ready", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
