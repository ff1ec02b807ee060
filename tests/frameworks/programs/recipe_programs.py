"""Runs the recipe for which this interpreter's environment was made, with the rig's world as its shop."""

import asyncio
import importlib
import os
import sys
from pathlib import Path

from cleancut import Client, current
from tests.frameworks.rig import act, act_blocking
from tests.support.waiting import until

NAME = Path(sys.prefix).name
LATE_IMPORTS = {
    "adk": ("google.adk.models.google_llm", "aiohttp"),
    "crewai": ("crewai.llms.providers.openai.completion", "openai.resources.chat"),
}


def only_loopback(event, arguments):
    host = "127.0.0.1"
    if event == "socket.getaddrinfo":
        host = arguments[0]
    elif event == "socket.connect" and isinstance(arguments[1], tuple):
        host = arguments[1][0]
    if host not in {"127.0.0.1", b"127.0.0.1"}:
        raise OSError(f"the recipes are tried on loopback alone, not with {host!r}")


sys.addaudithook(only_loopback)
for module in LATE_IMPORTS.get(NAME, ("openai.resources.chat",)):
    importlib.import_module(module)
recipe = importlib.import_module(f"examples.recipes.{NAME}.recipe")
instructions = recipe.instructions
recipe.instructions = lambda: f"{instructions()} This is run {current().uuid()}."
recipe.order = lambda what: act_blocking(f"buy {what}")


async def main(folder, text):
    url = os.environ["OPENAI_BASE_URL"]
    os.environ.update(OPENAI_API_BASE=url, GOOGLE_GEMINI_BASE_URL=url, GOOGLE_API_KEY="stand-in")
    return await recipe.main(folder, text)


async def with_person(folder, text, answer):
    """Like `main`. The person's look at a question is a call of the rig, so the process is killed while it is open."""

    async def person():
        async with Client(folder=folder) as team:
            while True:
                question, *_ = await until(lambda: team.questions("buyer/ann"), seconds=600)
                await act(f"consider {question.question['arguments']['what']}")
                await team.answer(question.token, answer)

    answering = asyncio.create_task(person())
    try:
        return await main(folder, text)
    finally:
        answering.cancel()
