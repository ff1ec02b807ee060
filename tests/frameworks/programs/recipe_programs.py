"""Runs the recipe for which this interpreter's environment was made, with the rig's world as its shop."""

import importlib
import os
import sys
import uuid
from pathlib import Path

from tests.frameworks.rig import act_blocking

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
recipe.instructions = lambda: f"{instructions()} This is run {uuid.uuid4()}."
recipe.order = lambda what: act_blocking(f"buy {what}")


async def main(folder, text):
    url = os.environ["OPENAI_BASE_URL"]
    os.environ.update(OPENAI_API_BASE=url, GOOGLE_GEMINI_BASE_URL=url, GOOGLE_API_KEY="stand-in")
    return await recipe.main(folder, text)
