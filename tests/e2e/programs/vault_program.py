"""``vault_program.py FOLDER``: takes lines of ``KEY=TEXT ...``, and answers each with its state."""

import asyncio
import json
import logging
import os
import re
import sys
from dataclasses import dataclass

from participant import Agent, Context, Participant, handler, keyed, value


@dataclass
class Note:
    key: str
    text: str


def record(key: str) -> None:
    with open("steps", "a", encoding="utf-8") as file:
        print(key, file=file)


class Vault(Agent, kind="vault", serializer=os.environ.get("SERIALIZER", "json")):
    notes = keyed(str, str)
    count = value(int, default=0)
    last = value(str, default="", redact=lambda text: re.sub(r"sk-\w+", "sk-***", text))

    @handler
    async def on_note(self, ctx: Context, note: Note) -> int:
        await ctx.step(record, note.key)
        self.count += 1
        self.last = f"{note.key} with sk-NEVERSAVED"
        if note.text:
            self.notes[note.key] = note.text
        else:
            del self.notes[note.key]
        return self.count


async def main() -> None:
    logging.basicConfig(filename="log", level=logging.DEBUG)
    vault = Vault("a")
    async with Participant(vault, folder=sys.argv[1], allow_cloudpickle=True) as participant:
        await participant.wait_member()
        while line := await asyncio.to_thread(sys.stdin.readline):
            for assignment in line.split():
                await participant.ingest(vault.id, Note(*assignment.split("=")))
            await participant.wait_idle()
            print(
                json.dumps({"notes": dict(vault.notes), "last": vault.last, "dry_run": participant.dry_run}), flush=True
            )


asyncio.run(main())
