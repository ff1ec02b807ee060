"""A batch whose documents fail or ask a question, for the tests of the task page and the task commands."""

import asyncio
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, DeadLetter, Participant, handler


@dataclass
class Start:
    plain: int = 0
    failing: int = 0
    asking: int = 0


@dataclass
class Work:
    how: str = "plain"


class Document(Agent, kind="document"):
    failure = DeadLetter()
    _has_failed = False

    @handler
    async def on_work(self, ctx: Context, work: Work) -> None:
        if work.how == "asking":
            await ctx.ask("Publish it?", answer=bool)
        if work.how == "failing" and not self._has_failed:
            self._has_failed = True
            raise LookupError("no such template")


class Batch(Agent, kind="batch"):
    @handler
    def on_start_batch(self, ctx: Context, start: Start) -> None:
        for _ in range(start.plain):
            ctx.send(Document.on_work, "plain", Work())
        for how, count in (("failing", start.failing), ("asking", start.asking)):
            for number in range(count):
                ctx.send(Document.on_work, f"{how}-{number}", Work(how))


async def main(folder):
    async with Participant(hosts=[Batch, Document], folder=folder) as participant:
        print("ready", flush=True)
        await participant.run()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
