"""A desk opens a ticket and asks before a refund. Each start may have another version of the tool `ticket`."""

import asyncio

import agents
import pydantic_ai
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

import cleancut.langgraph
import cleancut.openai_agents
import cleancut.pydantic_ai
from cleancut import Participant, Refused
from tests.frameworks.rig import act


async def ticket(what: str) -> str:
    """Open a ticket."""
    return await act(f"ticket {what}")


async def ticket_for_team(what: str, team: str) -> str:
    """Open a ticket for a team."""
    return await act(f"ticket {what} {team}")


async def refund(what: str) -> str:
    """Refund it."""
    return await act(f"refund {what}")


@tool("refund")
async def confirmed_refund(what: str) -> str:
    """Refund it."""
    return await refund(what) if interrupt({"tool": "refund"}) else "refused"


async def hide(_ctx, _definition):
    return None


def graph_of(tools):
    async def model(state):
        return {"messages": await ChatOpenAI(model="m").bind_tools(tools).ainvoke(state["messages"])}

    builder = StateGraph(MessagesState).add_node(model).add_node("tools", ToolNode(tools))
    builder.add_edge(START, "model").add_conditional_edges("model", tools_condition).add_edge("tools", "model")
    return builder.compile()


def agent_of(framework, edit):
    function = ticket_for_team if edit == "argument" else ticket
    name = "open_ticket" if edit == "renamed" else "ticket"
    first = 1 if edit == "removed" else 0
    if framework == "langgraph":
        return graph_of([tool(name)(function), confirmed_refund][first:])
    if framework == "pydantic_ai":
        prepare = hide if edit == "hidden" else None
        edited = pydantic_ai.Tool(function, name=name, prepare=prepare, requires_approval=edit == "approval")
        tools = [edited, pydantic_ai.Tool(refund, requires_approval=True)]
        return pydantic_ai.Agent("openai-chat:m", name="desk", tools=tools[first:])
    enabled = edit != "hidden"
    second = agents.function_tool(refund, needs_approval=True)
    if framework == "openai_agents handoff":
        route = agents.handoff(agents.Agent("clerk", tools=[second]), tool_name_override=name, is_enabled=enabled)
        return agents.Agent("desk", handoffs=[route])
    edited = agents.function_tool(function, name_override=name, is_enabled=enabled, needs_approval=edit == "approval")
    if framework == "openai_agents as_tool":
        edited = agents.Agent("clerk", tools=[agents.function_tool(ticket)]).as_tool(name, "", is_enabled=enabled)
    return agents.Agent("desk", tools=[edited, second][first:])


async def converse(folder, kind, text, answers):
    """Answer the questions about the tools in `answers`. Returns the reply, or what the turn waits for."""
    async with Participant(hosts=[kind], folder=folder) as host:
        reply = asyncio.create_task(host.call("desk/ann", text, token="1", timeout=None))
        while not (await asyncio.wait([reply], timeout=0.02))[0]:
            if host.parked:
                return f"{host.parked[0].cause}: {host.parked[0].reason}"
            for question in host.questions():
                if question.question["tool"] not in answers:
                    return f"asks about {question.question['tool']}"
                try:
                    await host.answer(question.token, answers[question.question["tool"]])
                except Refused:
                    if held := await host.client.blocked_turns(cause="held"):
                        return f"held: {held[0].reason}"
                    if not host.parked:
                        raise
        return reply.result()


async def talk(folder, framework, text, edit, answers):
    kind = getattr(cleancut, framework.split()[0]).kind("desk", agent_of(framework, edit))
    return await converse(folder, kind, text, answers)
