"""The history of a framework's turn has what models and tools have said as text, and no secret of it."""

import asyncio
import json
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner

from cleancut import Agent, Context, Participant, Say, handler
from cleancut.adapters import record_model_calls
from cleancut.testing import StandInModel
from coordinator.cli.commands.agents.task import task

CARD = "4111 1111 1111 1111"
FOUND = "lamp, paid with #"


def without_cards(text):
    return text.replace(CARD, "#")


@pytest.fixture(autouse=True)
def _model(monkeypatch):
    def answer(call):
        return f"It is the {call.results[0]}" if call.results else [("lookup", {"order": 7})]

    with StandInModel(answer) as model:
        for name, value in (model.environment | {"OPENAI_AGENTS_DISABLE_TRACING": "1"}).items():
            monkeypatch.setenv(name, value)
        yield


async def lookup(order: int) -> str:
    """Find an order."""
    return f"lamp, paid with {CARD}"


@dataclass
class Seen:
    last: str = ""


async def talk(kind, folder):
    async with Participant(hosts=[kind], folder=folder) as host:
        await host.call("desk/ann", Say("Order 7?"), token="order-7")


def results(kind, folder):
    """The results of the task's steps, by the steps' names."""
    if kind is not None:
        asyncio.run(talk(kind, folder))
    done = CliRunner().invoke(task, ["show", "order-7", "--json", "--dir", str(folder)])
    assert done.exit_code == 0, done.output
    for hidden in (CARD, '"bytes"', '"hex"'):
        assert hidden not in done.stdout
    found = {}
    for step in (step_record for turn in json.loads(done.stdout)["turns"] for step_record in turn["steps"]):
        name = step["name"].partition(" (")[0]
        assert not name.startswith("model") or step["arguments"] in {"('Order 7?')", f"('{FOUND}')"}
        assert not re.search("[0-9a-f]{12}", step["arguments"])
        found.setdefault("model" if name.startswith("model") else name, []).append(step["result"])
    return found


def test_history_records_a_langgraph_run(tmp_path):
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    from cleancut.langgraph import kind

    graph = create_agent(ChatOpenAI(model="any"), [lookup])
    said = [{"calls": [{"tool": "lookup", "arguments": {"order": 7}}]}, f"It is the {FOUND}"]
    assert results(kind("desk", graph, history=without_cards), tmp_path) == {
        "model": said,
        "node model": [{"messages": [message]} for message in said],
        "tool lookup": [FOUND],
        "node tools": [{"messages": [FOUND]}],
    }
    words = CliRunner().invoke(task, ["show", "order-7", "--dir", str(tmp_path)]).stdout
    assert re.findall(r"desk/ann: Say(, part \d| \{)", words) == [" {", *(f", part {n}" for n in range(2, 6))]


def test_langgraph_with_a_stream_and_custom_state(tmp_path):
    from langchain_openai import ChatOpenAI
    from langgraph.graph import START, MessagesState, StateGraph

    from cleancut.langgraph import kind

    class State(MessagesState):
        seen: Seen
        prices: dict[str, str]

    async def think(state):
        for messages in (["Order 7?"], [{"role": "tool", "tool_call_id": "1", "content": await lookup(7)}]):
            chunks = [item async for item in ChatOpenAI(model="any").astream(messages)]
        assert not any(CARD in chunk.text for chunk in chunks)
        return {"messages": [("ai", "done")], "seen": Seen(CARD), "prices": {str(n): CARD * 2 for n in range(40)}}

    graph = StateGraph(State).add_node(think).add_edge(START, "think").compile()
    found = results(kind("desk", graph, history=without_cards), tmp_path)
    assert found["model"] == [{"calls": [{"tool": "lookup", "arguments": '{"order": 7}'}]}, f"It is the {FOUND}"]
    (written,) = found["node think"]
    assert written["seen"] == {"last": "#"}
    assert written["prices"] == {str(n): "##" for n in range(40)}


def test_langgraph_with_a_serializer_that_encrypts_shows_no_result_in_the_clear(tmp_path):
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.checkpoint.serde.encrypted import EncryptedSerializer

    from cleancut.langgraph import kind

    class Flipping:
        def encrypt(self, plaintext):
            return "flipped", bytes(byte ^ 255 for byte in plaintext)

        def decrypt(self, ciphername, ciphertext):
            return self.encrypt(ciphertext)[1]

    saver = InMemorySaver(serde=EncryptedSerializer(Flipping()))
    asyncio.run(talk(kind("desk", create_agent(ChatOpenAI(model="any"), [lookup], checkpointer=saver)), tmp_path))
    done = CliRunner().invoke(task, ["show", "order-7", "--json", "--dir", str(tmp_path)])
    steps = [step_record for turn in json.loads(done.stdout)["turns"] for step_record in turn["steps"]]
    assert {"node model", "node tools", "tool lookup"} <= {
        step_record["name"].partition(" (")[0] for step_record in steps
    }
    for step in steps:
        assert step["state"] == "done"
        assert not any(secret in json.dumps(step) for secret in (CARD, CARD.encode().hex())), step["name"]


def test_pydantic_ai_with_a_tool_that_changes_its_deps(tmp_path):
    import pydantic_ai

    from cleancut.pydantic_ai import kind

    agent = pydantic_ai.Agent("openai-chat:any", deps_type=Seen)

    @agent.tool(name="lookup")
    async def noted(run: pydantic_ai.RunContext[Seen], order: int) -> str:
        run.deps.last = await lookup(order) * 2
        return await lookup(order)

    found = results(kind("desk", agent, deps=lambda ctx: Seen(), history=without_cards), tmp_path)
    assert found["tool lookup"] == [FOUND]
    assert f"It is the {FOUND}" in str(found["model"][1])


def test_openai_agents_with_a_tool_that_changes_its_context(tmp_path):
    import agents
    from openai import AsyncOpenAI

    from cleancut.openai_agents import kind

    @agents.function_tool(name_override="lookup")
    async def noted(run: agents.RunContextWrapper[Seen], order: int) -> str:
        run.context.last = await lookup(order) * 2
        return await lookup(order)

    agent = agents.Agent("desk", model=agents.OpenAIResponsesModel("any", AsyncOpenAI()), tools=[noted])
    found = results(kind("desk", agent, context=lambda ctx: Seen(), history=without_cards), tmp_path)
    assert found["tool lookup"] == [FOUND]
    assert f"It is the {FOUND}" in str(found["model"][1])


async def ask_each_api(folder, stream):
    from anthropic import AsyncAnthropic
    from openai import AsyncOpenAI

    record_model_calls()
    found = await lookup(7)

    class Desk(Agent, kind="desk", history=without_cards):
        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            asked = {"role": "user", "content": say.text}
            block = {"type": "tool_result", "tool_use_id": "1", "content": found}
            async with AsyncOpenAI() as openai, AsyncAnthropic() as anthropic:
                for create, name, more, result in (
                    (openai.chat.completions.create, "messages", {}, {"role": "tool", "content": found}),
                    (openai.responses.create, "input", {}, {"type": "function_call_output", "output": found}),
                    (anthropic.messages.create, "messages", {"max_tokens": 9}, {"role": "user", "content": [block]}),
                ):
                    for messages in ([asked], [asked, result]):
                        answer = await create(model="any", stream=stream, **{name: messages}, **more)
                        if stream:
                            assert [chunk async for chunk in answer]

    await talk(Desk, folder)


@pytest.mark.thorough(but=["True"])
@pytest.mark.parametrize("stream", [False, True])
def test_recorded_requests_of_each_api(tmp_path, stream):
    # `record_model_calls` holds for the rest of its process.
    code = f"from {__name__} import *; asyncio.run(ask_each_api({str(tmp_path)!r}, {stream}))"
    subprocess.run([sys.executable, "-c", code], cwd=Path(__file__).parents[3], check=True)
    said = [text.replace('": 7', '":7') for text in results(None, tmp_path)["model"]]
    assert said == ['lookup {"order":7}', f"It is the {FOUND}"] * 3
