"""Purchases that wait for a signature. With ``edited``, a clock reading comes first, which holds the open ones.

Usage: FOLDER original|edited [NAME...]. It prints ``ready``, and appends each side effect to FOLDER.txt.
"""

import asyncio
import sys
from pathlib import Path

from cleancut import Participant, WorkflowContext, workflow

FOLDER, VERSION, *NAMES = sys.argv[1:]


def reserve(name: str) -> None:
    with Path(f"{FOLDER}.txt").open("a") as effects:
        effects.write(f"{name}\n")


@workflow
async def purchase(ctx: WorkflowContext, name: str) -> str:
    if VERSION == "edited":
        ctx.now()
    await ctx.step(reserve, name)
    await ctx.ask("Sign?")
    return VERSION


async def main() -> None:
    async with Participant(hosts=[purchase], folder=FOLDER) as worker:
        for name in NAMES:
            await worker.client.start(purchase, name, name)
        while len(await worker.client.questions()) < len(NAMES):  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0.05)
        print("ready", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
