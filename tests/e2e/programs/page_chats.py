"""Conversations for the web UI, with lines in a list and in a keyed field. Arguments: the folder and a message."""

import asyncio
import sys

from cleancut import Context, Line, Participant, Say, handler, keyed
from cleancut.adapters import Conversation


async def remember(answers):
    pass


class Listed(Conversation, kind="listed"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        async with self.exchange(ctx, say, remember) as transcript:
            transcript.answered("", [("0", "pay", "{}")])
            transcript.ended("0", "paid")
            for number in range(3, 120):
                transcript.answered(f"line {number}")


class Keyed(Listed, kind="keyed"):
    lines = keyed(int, Line)


async def main(folder, text):
    async with Participant(hosts=[Listed, Keyed], folder=folder) as host:
        for kind in ("listed", "keyed"):
            await host.client.call(f"{kind}/ann", Say(text))
        print("ready", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
