"""A worker whose steps share a limit. Each appends the start and end of its request to a file."""

import asyncio
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Context, Limit, Participant, handler, limited, report_usage

MODEL = Limit("model", concurrency=4, rate="30/2s", tokens="100000/m", fair_by="tenant")


@dataclass(frozen=True)
class Read:
    log: str


def record(log, event):
    with Path(log).open("a") as file:
        file.write(f"{time.monotonic()} {event}\n")


@limited(MODEL, tokens=20)
async def summarize(log: str) -> None:
    record(log, 1)
    await asyncio.sleep(0.1)
    report_usage(input_tokens=10)
    record(log, -1)


class Document(Agent, kind="document"):
    @handler
    async def on_read(self, ctx: Context, read: Read) -> None:
        await ctx.step(summarize, read.log)


async def main(*settings):
    async with Participant(hosts=[Document], **dict(setting.split("=", 1) for setting in settings)) as participant:
        await participant.wait_member()
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
