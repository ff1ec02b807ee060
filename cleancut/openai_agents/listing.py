"""Lists the tools of an OpenAI Agents SDK agent for ``cleancut check``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import agents

from cleancut.adapters.listing import describe_tool, describe_toolset, listing
from cleancut.openai_agents.pinned import is_agent_tool
from cleancut.openai_agents.steps import team
from participant.agents.steps.interruptions import Interruption, Interruptions

if TYPE_CHECKING:
    from cleancut.adapters import ToolRules


def list_team(first: agents.Agent[Any], rules: ToolRules) -> Interruptions:
    """List the tools of an agent, of its handoff targets, and of the agents that it uses as tools."""
    items = []
    for agent in team(first, tools=True):
        items += [_describe(tool, rules) for tool in agent.tools]
        items += [describe_toolset(server.name, rules) for server in agent.mcp_servers]
    return listing(items, rules)


def _describe(tool: agents.Tool, rules: ToolRules) -> Interruption:
    if is_agent_tool(tool):
        return Interruption("tool", tool.name, "resume", "it only runs agents")
    is_local = isinstance(tool, agents.FunctionTool | agents.CustomTool | agents.ApplyPatchTool)
    if not is_local and getattr(tool, "executor", None) is None:
        return Interruption("tool", tool.name, "repeat", "it runs inside the model request")
    function = getattr(tool, "__wrapped__", None)
    rule = rules.of(tool.name, function, hints=getattr(tool, "mcp_annotations", None))
    return describe_tool(tool.name, function, rule, rules)
