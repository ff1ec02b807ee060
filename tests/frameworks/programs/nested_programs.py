"""An agent of each framework inside a tool of each. The tool pays before that run, or after it."""

import asyncio
import contextlib

import agents
import pydantic_ai
from langchain.agents import create_agent
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from openai.types.responses import ResponseOutputMessage, ResponseOutputText
from pydantic_ai.models.function import FunctionModel

import cleancut.langgraph
import cleancut.openai_agents
import cleancut.pydantic_ai
from cleancut import CallCancelled, History, Participant, current
from tests.frameworks.rig import act
from tests.support.waiting import until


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
    """The transcript after a stop at an approval of a sub-agent that has paid. Its turn has just been loaded."""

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

    repeated = ["confirm", inner] if how == "repeatable" else ["confirm"]
    kind = getattr(cleancut, outer).kind(
        "desk", made(outer, [locals()[inner]]), cut_off=dict.fromkeys(repeated, "repeat")
    )
    async with Participant(hosts=[kind], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", f"DO {inner}()", token="1"))
        await until(host.questions)
        reply.cancel()
    async with Participant(hosts=[kind], folder=folder) as host:
        await until(host.questions)
        await host.cancel("desk/ann")
        with contextlib.suppress(CallCancelled):
            await host.call("desk/ann", f"DO {inner}()", token="1")
        return [line.text for line in await host.call("desk/ann", History())], len(host.questions())


def host_of(place, inner):
    """A kind whose node or custom model has an agent of the framework `inner` buy tea."""
    clerk = made(inner, [buy])
    text = "DO buy(tea)"

    async def ask():
        if inner == "langgraph":
            return str((await clerk.ainvoke({"messages": text}))["messages"][-1].text)
        if inner == "pydantic_ai":
            return (await clerk.run(text)).output
        return (await agents.Runner.run(clerk, text)).final_output

    async def node(_):
        return {"messages": [("ai", await ask())]}

    def sync_node(_):
        said = (
            clerk.run_sync(text).output if inner == "pydantic_ai" else agents.Runner.run_sync(clerk, text).final_output
        )
        return {"messages": [("ai", said)]}

    class ChatModel(BaseChatModel):
        _llm_type = "custom"

        def _generate(self, *_, **__):
            raise NotImplementedError

        async def _agenerate(self, *_, **__):
            return ChatResult(generations=[ChatGeneration(message=AIMessage(await ask()))])

    class SdkModel(agents.Model):
        stream_response = None

        async def get_response(self, *_, **__):
            content = [ResponseOutputText(type="output_text", text=await ask(), annotations=[])]
            message = ResponseOutputMessage(
                id="m", type="message", role="assistant", status="completed", content=content
            )
            return agents.ModelResponse([message], agents.Usage(), None)

    async def respond(*_):
        return pydantic_ai.ModelResponse([pydantic_ai.TextPart(await ask())])

    if place == "langgraph":
        return cleancut.langgraph.kind("desk", create_agent(ChatModel()))
    if place == "pydantic_ai":
        return cleancut.pydantic_ai.kind("desk", pydantic_ai.Agent(FunctionModel(respond)))
    if place == "openai_agents":
        return cleancut.openai_agents.kind("desk", agents.Agent("desk", model=SdkModel()))
    graph = StateGraph(MessagesState).add_node("node", node if place == "node" else sync_node)
    return cleancut.langgraph.kind("desk", graph.add_edge(START, "node").compile())


async def outside_tools(folder, place, inner):
    async with Participant(hosts=[host_of(place, inner)], folder=folder) as host:
        reply = await host.call("desk/ann", "go", token="1")
        return reply, [line.role for line in await host.call("desk/ann", History())]


async def talk(folder, outer, inner, tool):
    """The answer, or why the turn waits for a person."""
    kind = getattr(cleancut, outer).kind("desk", made(outer, tools_with(inner)))
    async with Participant(hosts=[kind], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", f"DO {tool}()", token="1", timeout=None))
        while not (reply.done() or host.parked):
            await asyncio.wait([reply], timeout=0.02)
        reply.cancel()
        return host.parked[0].reason if host.parked else reply.result()
