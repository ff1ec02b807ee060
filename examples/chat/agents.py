"""The agents' process, with one agent for each chat: python agents.py."""

import asyncio
import json
import os
from contextlib import nullcontext
from pathlib import Path
from uuid import uuid4

from pydantic_ai import Agent, Tool
from stand_in import stand_in

from cleancut import Participant
from cleancut.pydantic_ai import kind

FOLDER = Path(os.environ.get("CLEANCUT_DIR", "data"))
MODEL = os.environ.get("CHAT_MODEL", "")


def send_mail(to: str, text: str) -> str:
    """Send a mail."""
    (FOLDER / f"mail-{uuid4()}.json").write_text(json.dumps({"to": to, "text": text}))
    return "The mail is sent."


if __name__ == "__main__":
    with nullcontext() if MODEL else stand_in():
        agent = Agent(f"openai-chat:{MODEL or 'fake'}", tools=[Tool(send_mail, requires_approval=True)])
        print(f"The chats are in {FOLDER}, and {MODEL or 'a fake model'} answers.", flush=True)
        asyncio.run(Participant(hosts=[kind("chat", agent, undo=20)], folder=FOLDER).run())
