"""A participant of the retention soak test, which continuously produces inputs, steps and outputs.

Usage: ``python -m simulations.components.retention.soak_program FOLDER ME OTHER``.
"""

import asyncio
import itertools
import json
import secrets
import sys
from dataclasses import dataclass
from pathlib import Path

from participant import Agent, Context, Participant, handler, keyed
from participant.sinks import FileSink


@dataclass
class Note:
    """A message that is forwarded once, to the agent `to`."""

    number: int
    text: str
    to: str = ""


class Clerk(Agent, kind="clerk"):
    """Keeps the last 500 notes."""

    notes = keyed(int, str)

    @handler
    async def on_note(self, ctx: Context, note: Note) -> None:
        """Forward the note, or store it if it has already been forwarded."""
        if note.to:
            ctx.send(note.to, Note(note.number, note.text))
        else:
            self.notes[note.number % 500] = await ctx.step(_shorten, note.text)
            ctx.emit("filed", note.number)


async def _shorten(text: str) -> str:
    return text[:1000]


async def _feed(participant: Participant, me: str, other: str) -> None:
    for number in itertools.count():
        await participant.ingest(f"clerk/{me}", Note(number, secrets.token_hex(4000), f"clerk/{other}"))
        await asyncio.sleep(0.05)


async def main(folder: str, me: str, other: str) -> None:
    """Run until stdin closes, printing statistics for each line read from it."""
    sink = FileSink("filed", Path(folder, f"{me}.jsonl"))
    async with Participant(Clerk(me), folder=folder, id=me, durability="turn", sinks=[sink]) as participant:
        await participant.wait_member()
        async with asyncio.TaskGroup() as tasks:
            feeding = tasks.create_task(_feed(participant, me, other))
            while await asyncio.to_thread(sys.stdin.readline):
                print(json.dumps(participant.statistics()), flush=True)  # noqa: T201 - the answer
            feeding.cancel()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
