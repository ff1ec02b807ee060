"""A shop in each framework, with a plain tool, and a tool that runs a whole agent."""

import asyncio
from pathlib import Path

import agents
import langchain.agents
import pydantic_ai
from langchain_openai import ChatOpenAI

from cleancut import Participant, Say, langgraph, openai_agents
from cleancut import pydantic_ai as pydantic_adapter
from participant.runtime.execution.steps import thread_slots
from tests.frameworks.rig import act_blocking
from tests.support.waiting import until

PLAN = "DO buy(tea) | buy(milk)"


def buy(what: str) -> str:
    """Buy it."""
    return act_blocking(f"buy {what}")


def langgraph_shop():
    buyer = langchain.agents.create_agent(ChatOpenAI(model="any"), [buy])

    async def delegate() -> str:
        """Let the buyer do it."""
        result = await buyer.ainvoke({"messages": [PLAN]})
        return result["messages"][-1].content

    return langgraph.kind("shop", langchain.agents.create_agent(ChatOpenAI(model="any"), [buy, delegate]))


def pydantic_ai_shop():
    buyer = pydantic_ai.Agent("openai-chat:any", tools=[buy])

    async def delegate() -> str:
        """Let the buyer do it."""
        result = await buyer.run(PLAN)
        return result.output

    return pydantic_adapter.kind("shop", pydantic_ai.Agent("openai-chat:any", tools=[buy, delegate]))


def openai_agents_shop():
    buyer = agents.Agent(name="buyer", tools=[agents.function_tool(buy)])

    async def delegate() -> str:
        """Let the buyer do it."""
        result = await agents.Runner.run(buyer, PLAN)
        return result.final_output

    return openai_agents.kind("shop", agents.Agent(name="shop", tools=[*buyer.tools, agents.function_tool(delegate)]))


SHOPS = {"langgraph": langgraph_shop, "pydantic-ai": pydantic_ai_shop, "openai-agents": openai_agents_shop}


async def serve(folder, framework, text, customers, threads):
    """Serve until SIGTERM. The file `draining` says that the time for nested steps is over."""
    thread_slots.STEP_THREADS_MAX = threads
    async with Participant(hosts=[SHOPS[framework]()], folder=folder) as host:
        running = asyncio.create_task(host.run())
        for number in range(customers):
            await host.ingest(f"shop/{number}", Say(text), token=str(number), call=True)
        (drain,) = await until(lambda: host._driver.steps.gate.drains, seconds=120)
        drain.until = drain.until._replace(nested=0)
        await asyncio.to_thread(Path(folder).with_name("draining").touch)
        await running


async def finish(folder, framework, text, customers):
    """Return the number of turns that wait for a person."""
    async with Participant(hosts=[SHOPS[framework]()], folder=folder) as host:
        calls = (host.call(f"shop/{number}", Say(text), token=str(number), timeout=None) for number in range(customers))
        replies = [asyncio.create_task(call) for call in calls]
        await until(
            lambda: sum(reply.done() and not reply.exception() for reply in replies) + len(host.parked) == customers
        )
        return len(host.parked)
