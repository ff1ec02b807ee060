"""Records which tools and handoffs a response calls, and offers them again when that response is replayed.

The runner computes both lists for each request, and afterwards looks up the response's calls in them. By the time of a
replay, a deploy or an ``is_enabled`` function may have changed them.
"""

from __future__ import annotations

import copy
from typing import Any

import agents

from cleancut.adapters.recorded_calls import GONE
from cleancut.openai_agents import pinned


def describe_called(request: dict[str, Any], output: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the entries for a request's record: the called tools, and the agent behind each call that has one."""
    names = {item["name"] for item in output if item.get("type") == "function_call"}
    tools = {tool.name: tool for tool in request["tools"] if tool.name in names}
    handoffs = {handoff.tool_name: handoff.agent_name for handoff in request["handoffs"] if handoff.tool_name in names}
    agent_tools = {name: agent.name for name, tool in tools.items() if (agent := pinned.agent_behind(tool))}
    entries: dict[str, Any] = {"called": sorted(tools)}
    if handoffs:
        entries["handoffs"] = handoffs
    if agent_tools:
        entries["agent_tools"] = agent_tools
    return entries


def restore_called(request: dict[str, Any], record: dict[str, Any], agent: agents.Agent[Any]) -> None:
    """Add what the recorded response calls to the request's lists, where it is missing."""
    offered = {tool.name for tool in request["tools"]} | {handoff.tool_name for handoff in request["handoffs"]}
    for name in record["called"]:
        if name in offered:
            continue
        # An agent as a tool has no record of its own, so its run must be replayed.
        tool = _leading_to(record.get("agent_tools", {}).get(name), agent.tools)
        if tool is None:
            tool = agents.FunctionTool(name, "", {}, _missing_tool)
        tool = copy.copy(tool)
        tool.name = name
        request["tools"].append(tool)
    for name, target in record.get("handoffs", {}).items():
        if name in offered or (handoff := _leading_to(target, agent.handoffs)) is None:
            continue
        if isinstance(handoff, agents.Agent):
            handoff = agents.handoff(handoff)
        handoff = copy.copy(handoff)
        handoff.tool_name = name
        request["handoffs"].append(handoff)


def _leading_to(agent_name: str | None, routes: list[Any]) -> Any:  # noqa: ANN401 - a tool, a handoff or an agent
    """Return the only route to the agent with this name, or None."""
    found = [route for route in routes if (agent := pinned.agent_behind(route)) and agent.name == agent_name]
    return found[0] if len(found) == 1 else None


async def _missing_tool(_context: object, _arguments: str) -> str:
    return GONE
