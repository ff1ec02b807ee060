"""A worker whose steps share a limit. Each appends the start and end of its request to a file."""

import asyncio
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from cleancut import Agent, Backoff, Context, Limit, Participant, Retry, Say, handler, limited, report_usage

MODEL = Limit("model", concurrency=4, rate="30/2s", tokens="100000/m", fair_by="tenant")
BUDGET = Limit("spending", tokens="1k/month", burst="100%", per="tenant")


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


@limited(MODEL, BUDGET, tokens=300)
async def translate(attempt: int) -> None:
    if attempt < 3:
        raise ConnectionError("the model is down")
    report_usage(input_tokens=300)


class Translator(Agent, kind="translator"):
    failure = Retry(attempts=3, backoff=Backoff(first=0.01))

    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.step(translate, ctx.attempt, repeatable=True)


async def main(*settings):
    async with Participant(
        hosts=[Document, Translator], **dict(setting.split("=", 1) for setting in settings)
    ) as participant:
        await participant.wait_member()
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
