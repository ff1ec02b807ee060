"""An agent of each framework inside a tool of each. The tool pays before that run, or after it."""

import asyncio
import contextlib

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI

import cleancut.langgraph
import cleancut.openai_agents
import cleancut.pydantic_ai
from cleancut import CallCancelled, History, Participant, current
from tests.frameworks.rig import act
from tests.waiting import until


def made(framework, tools):
    if framework == "openai_agents":
        return agents.Agent("any", model="m", tools=[*map(agents.function_tool, tools)])
    if framework == "pydantic_ai":
        return pydantic_ai.Agent("openai-chat:m", tools=tools)
    return create_agent(ChatOpenAI(model="m", max_retries=0), tools)


async def buy(what: str) -> str:
    """Buy it."""
    return await act(f"buy {what}")


def tools_with(inner):
    clerk = made(inner, [buy]) if inner != "model" else ChatOpenAI(model="m")

    async def langgraph(text):
        await clerk.ainvoke({"messages": text})

    async def model(text):
        await asyncio.to_thread(clerk.invoke, text)

    async def openai_agents(text):
        await agents.Runner.run(clerk, text)

    async def pydantic_ai(text):
        await clerk.run(text)

    ask = locals()[inner]

    async def pays_last() -> str:
        """Ask, and then pay."""
        await ask("DO buy(tea)")
        return await act("pay")

    async def pays_first() -> str:
        """Pay, and then ask."""
        receipt = await act("pay")
        await ask("DO buy(tea)")
        return receipt

    return [pays_first, pays_last]


async def stopped(folder, outer, inner, how):
    """The transcript after a stop at an approval of a sub-agent that has paid. Its turn is asleep, or has just been loaded."""

    async def confirm() -> str:
        """Ask a person."""
        return str(await current().ask("sure?"))

    clerk = made(inner, [buy, confirm])

    async def langgraph() -> None:
        """Delegate."""
        await clerk.ainvoke({"messages": "DO buy(tea) | confirm()"})

    async def openai_agents() -> None:
        """Delegate."""
        await agents.Runner.run(clerk, "DO buy(tea) | confirm()")

    async def pydantic_ai() -> None:
        """Delegate."""
        await clerk.run("DO buy(tea) | confirm()")

    repeated = ["confirm", inner] if how == "asleep" else ["confirm"]  # a turn sleeps only inside such tools
    kind = getattr(cleancut, outer).kind(
        "desk", made(outer, [locals()[inner]]), cut_off=dict.fromkeys(repeated, "repeat")
    )
    async with Participant(hosts=[kind], folder=folder, idle_after=0.05 if how == "asleep" else 60) as host:
        reply = asyncio.create_task(host.call("desk/ann", f"DO {inner}()", token="1"))
        await until(lambda: host.questions() and (how != "asleep" or not host.agents))
        reply.cancel()
    async with Participant(hosts=[kind], folder=folder) as host:
        await until(host.questions)
        await host.cancel("desk/ann")
        with contextlib.suppress(CallCancelled):
            await host.call("desk/ann", f"DO {inner}()", token="1")
        return [each.text for each in await host.call("desk/ann", History())], len(host.questions())


async def talk(folder, outer, inner, tool):
    """The answer, or why the turn waits for a person."""
    kind = getattr(cleancut, outer).kind("desk", made(outer, tools_with(inner)))
    async with Participant(hosts=[kind], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", f"DO {tool}()", token="1", timeout=None))
        while not (reply.done() or host.parked):
            await asyncio.wait([reply], timeout=0.02)
        reply.cancel()
        return host.parked[0].reason if host.parked else reply.result()
