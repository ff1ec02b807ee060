"""The same agent in each framework: a model that calls tools until it has an answer.

Only the OpenAI Agents SDK installs a model client, so the other variants call the model through `complete`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, cast

import aiohttp

from cleancut.adapters import Say, ToolRules, model_step, tool_step
from participant import Agent, Context, handler

Tool: TypeAlias = Callable[..., Coroutine[Any, Any, str]]
Message: TypeAlias = dict[str, Any]


class Built(NamedTuple):
    """An agent, and the two ways to run it."""

    answer: Callable[[str], Awaitable[str]]
    """Runs the agent without Cleancut."""
    kind: Callable[[], type[Agent]]
    """Returns the agent class to host with Cleancut."""


async def complete(name: str, messages: list[Message]) -> Message:
    """The model's next message, by the Chat Completions API."""
    body = {"model": "stand-in", "messages": [{"role": "system", "content": name}, *messages]}
    url = f"{os.environ['OPENAI_BASE_URL']}/chat/completions"
    async with aiohttp.request("POST", url, json=body, raise_for_status=True) as response:
        return cast("Message", (await response.json())["choices"][0]["message"])


def _plain(name: str, tools: list[Tool]) -> Built:
    async def answer(text: str, *, durable: bool = False) -> str:
        messages: list[Message] = [{"role": "user", "content": text}]
        while True:
            request = partial(complete, name, messages)
            messages.append(response := await (model_step(request) if durable else request()))
            if not response.get("tool_calls"):
                return str(response["content"])
            for call in response["tool_calls"]:
                called = call["function"]["name"]
                arguments = json.loads(call["function"]["arguments"])
                tool = next(candidate for candidate in tools if candidate.__name__ == called)
                work = partial(tool, **arguments)
                rule = ToolRules().of(called, tool)
                result = await (tool_step(called, call["id"], arguments, work, cut_off=rule) if durable else work())
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": result})

    class Plain(Agent, kind=name):
        @handler
        async def on_say(self, _ctx: Context, say: Say) -> str:
            return await answer(say.text, durable=True)

    return Built(answer, lambda: Plain)


def _langgraph(name: str, tools: list[Tool]) -> Built:
    from cleancut.langgraph import kind  # first, because its error names both versions

    # isort: split
    from langchain_core.messages import convert_to_openai_messages
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition

    async def model(state: MessagesState) -> dict[str, Any]:
        return {"messages": [await complete(name, convert_to_openai_messages(state["messages"]))]}

    builder = StateGraph(MessagesState).add_node("model", model).add_node("tools", ToolNode(tools))
    builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
    graph: Any = builder.compile()

    async def answer(text: str) -> str:
        return str((await graph.ainvoke({"messages": [("user", text)]}))["messages"][-1].content)

    return Built(answer, partial(kind, name, graph))


def _pydantic_ai(name: str, tools: list[Tool]) -> Built:
    from cleancut.pydantic_ai import kind

    # isort: split
    import pydantic_ai
    from pydantic_ai.models.function import FunctionModel

    async def model(past: list[pydantic_ai.ModelMessage], _info: object) -> pydantic_ai.ModelResponse:
        roles = {"user-prompt": "user", "tool-return": "tool"}
        parts = [part for message in past for part in message.parts]
        messages = [{"role": roles.get(p.part_kind, "assistant"), "content": getattr(p, "content", "")} for p in parts]
        response = await complete(name, messages)
        functions = [call["function"] for call in response.get("tool_calls") or ()]
        calls: list[Any] = [pydantic_ai.ToolCallPart(function["name"], function["arguments"]) for function in functions]
        return pydantic_ai.ModelResponse(calls or [pydantic_ai.TextPart(response["content"])])

    agent = pydantic_ai.Agent(FunctionModel(model), tools=tools)

    async def answer(text: str) -> str:
        return (await agent.run(text)).output

    return Built(answer, partial(kind, name, agent))


def _openai_agents(name: str, tools: list[Tool]) -> Built:
    from cleancut.openai_agents import kind

    # isort: split
    import agents
    import openai.resources.responses  # noqa: F401 - or each process would import it at its first request

    agent = agents.Agent[None](name, instructions=name, model="stand-in", tools=[*map(agents.function_tool, tools)])

    async def answer(text: str) -> str:
        return str((await agents.Runner.run(agent, text)).final_output)

    return Built(answer, partial(kind, name, agent))


BUILDERS: Final = {
    "plain": _plain,
    "langgraph": _langgraph,
    "pydantic-ai": _pydantic_ai,
    "openai-agents": _openai_agents,
}
