"""The same shop in each framework. Its tool `pay` has a bug."""

import agents
import langchain.agents
import pydantic_ai
from langchain_openai import ChatOpenAI

from cleancut import History, Participant, Rejected, langgraph, openai_agents
from cleancut import pydantic_ai as pydantic_adapter
from tests.frameworks.rig import act


async def buy(what: str) -> str:
    """Buy it."""
    return await act(f"buy {what}")


async def pay(what: str) -> str:
    """Pay it."""
    await act(f"pay {what}")
    raise KeyError("receipt")


def shop(framework):
    if framework == "langgraph":
        return langgraph.kind("shop", langchain.agents.create_agent(ChatOpenAI(model="any"), [buy, pay]))
    if framework == "pydantic-ai":
        return pydantic_adapter.kind("shop", pydantic_ai.Agent("openai-chat:any", tools=[buy, pay]))
    tools = [agents.function_tool(tool, failure_error_function=None) for tool in (buy, pay)]
    return openai_agents.kind("shop", agents.Agent(name="shop", tools=tools))


async def talk(folder, framework, text):
    async with Participant(hosts=[shop(framework)], folder=folder) as host:
        try:
            first = await host.call("shop/ann", text)
        except Rejected as error:
            first = [error.tool, str(error)]
        second = await host.call("shop/ann", "Hello?")
        calls = [line.tool for line in await host.call("shop/ann", History()) if line.role == "call"]
        listed = any(step.name.startswith("tool pay") for step in await host.effects())
        return first, second, calls, len(host.parked), listed
