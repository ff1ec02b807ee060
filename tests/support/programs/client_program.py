"""The agents that the tests of clients talk to.

As a program it hosts them: ``python -m tests.support.programs.client_program FOLDER``.
"""

import asyncio
import os
import sys
from dataclasses import dataclass

from cleancut import Agent, Context, DeadLetter, Participant, Rejected, current, handler, value


@dataclass
class Say:
    text: str


@dataclass
class History:
    fails: bool = False


@dataclass
class Utterance:
    number: int
    text: str


@dataclass
class Speak:
    """Streams one word, and a second one once the path `gate` exists."""

    gate: str


@dataclass
class Refund:
    timeout: float | None = None


class TooLong(Rejected):
    pass


async def words(gate: str) -> str:
    current().stream(Utterance(1, "hello"))
    while not os.path.exists(gate):  # noqa: ASYNC110, ASYNC240 - another process makes it
        await asyncio.sleep(0.5)
    current().stream(Utterance(2, "world"))
    return "hello world"


class Talker(Agent, kind="talker"):
    lines = value(list[Utterance], default=[])
    failure = DeadLetter()

    @handler
    def on_say(self, ctx: Context, say: Say) -> Utterance:
        if len(say.text) > 40:
            raise TooLong("the text is too long", limit=40)
        if say.text == "fail":
            raise OSError("no model")
        self.lines.append(Utterance(len(self.lines) + 1, say.text))
        return self.lines[-1]

    @handler(read_only=True)
    def on_history(self, ctx: Context, history: History) -> list[Utterance]:
        assert not history.fails
        return self.lines

    @handler
    async def on_speak(self, ctx: Context, speak: Speak) -> str:
        return await ctx.step(words, speak.gate, repeatable=True)

    @handler
    async def on_refund(self, ctx: Context, refund: Refund) -> Utterance:
        return await ctx.ask({"refund": ctx.self_id}, answer=Utterance, timeout=refund.timeout)


async def serve(folder: str) -> None:
    async with Participant(hosts=[Talker], folder=folder) as host:
        await host.wait_member()
        print("ready", flush=True)
        await host.run()


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
