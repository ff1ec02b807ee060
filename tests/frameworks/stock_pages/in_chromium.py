"""The stock pages and the guide's recipes in Chromium. Only ``make stock-pages`` runs this."""

import asyncio
import os
from pathlib import Path

import pytest
from pydantic_ai import Agent, Tool
from starlette.responses import Response
from starlette.routing import Mount, Route

from cleancut import Participant, chat
from cleancut.pydantic_ai import kind
from cleancut.testing import StandInModel
from tests.frameworks.chat_server import serving
from tests.prerequisites import program


def weather() -> dict:
    return {"degrees": 21}


def refund() -> str:
    return "refunded"


def script(call):
    calls = [(word, {}) for word in call.said.split() if word in call.tools]
    if calls and not call.results:
        return calls
    said = ", ".join(text for role, text in call.messages if role == "user")
    return " ".join([f"Read {said}.", *call.results])


@pytest.mark.timeout(300)
async def test_stock_pages(tmp_path, monkeypatch):
    with StandInModel(script, hold=lambda call: call.said == "slow") as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        agent = Agent("openai-chat:any", tools=[weather, Tool(refund, requires_approval=True)])
        options = {"conversation": lambda request, name: f"{request.cookies['user']}:{name}", "browser_tools": ["dim"]}
        async with (
            Participant(hosts=[kind("desk", agent, undo=20)], folder=tmp_path) as host,
            serving(
                Mount("/api/chat", chat.ai_sdk("desk", host.client, **options)),
                Mount("/agent", chat.ag_ui("desk", host.client, **options)),
                Route("/release", lambda _: Response(model.release())),
            ) as url,
        ):
            environment = {
                "AGENT_URL": f"{url}/agent/",
                "CHROMIUM": str(program("chromium")),
                "COPILOTKIT_TELEMETRY_DISABLED": "true",
                "DO_NOT_TRACK": "1",
            }
            node = await asyncio.create_subprocess_exec(
                program("node"), "drive.mjs", cwd=Path(__file__).parent, env=os.environ | environment
            )
            try:
                assert await node.wait() == 0
            finally:
                if node.returncode is None:
                    node.terminate()
