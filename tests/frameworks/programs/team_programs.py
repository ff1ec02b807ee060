"""One team in three frameworks. Each agent has the next as a tool: desk -> buyer -> courier -> desk/notes."""

import asyncio
import os
import threading

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI

import cleancut.langgraph
import cleancut.openai_agents
import cleancut.pydantic_ai
from cleancut import Participant, as_tool
from cleancut.testing import StandInModel
from tests.frameworks.rig import act
from tests.support.waiting import block_until


async def do(what: str) -> str:
    """Act on the world."""
    return await act(what)


def desk():
    graph = create_agent(ChatOpenAI(model="m", max_retries=0), [do, as_tool("buyer/{name}")])
    return cleancut.langgraph.kind("desk", graph, cut_off="repeat")


def buyer():
    agent = pydantic_ai.Agent("openai-chat:m", tools=[do, as_tool("courier/{name}")])
    return cleancut.pydantic_ai.kind("buyer", agent, cut_off="repeat")


def courier():
    agent = agents.Agent("courier", model="m", tools=[*map(agents.function_tool, (do, as_tool("desk/notes")))])
    return cleancut.openai_agents.kind("courier", agent, cut_off="repeat")


def warm_up():
    """The clients build their classes at the first answer, which would cost each process a second.

    No thread outlives this.
    """

    async def talk():
        async for _ in create_agent(ChatOpenAI(model="m"), [do]).astream({"messages": "hi"}, stream_mode="messages"):
            pass
        async with pydantic_ai.Agent("openai-chat:m", tools=[do]).run_stream("hi") as result:
            await result.get_output()
        agent = agents.Agent("first", model="m", tools=[agents.function_tool(do)])
        async for _ in agents.Runner.run_streamed(agent, "hi").stream_events():
            pass

    with StandInModel(lambda call: "hi" if call.round else [("do", {})]) as model:
        os.environ.update(model.environment)
        asyncio.run(talk())
    block_until(lambda: threading.active_count() == 1, "the threads of the model end")


async def member(_folder, cluster, name, durability):
    kind = {"desk": desk, "buyer": buyer, "courier": courier}[name]()
    async with Participant(hosts=[kind], id=name, folder=cluster, durability=durability) as participant:
        await participant.wait_member()
        print("is a member", flush=True)
        await participant.run()
