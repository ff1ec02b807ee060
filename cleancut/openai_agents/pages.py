"""What a chat's page needs from a run of the OpenAI Agents SDK: its own tools, and corrected arguments."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import agents

from cleancut.adapters.browser_tools import BrowserTool


class PageTool(agents.FunctionTool):
    """A tool that the page runs. The adapter asks a question instead of invoking it."""


async def _outside_turn(_context: object, _arguments: str) -> str:
    raise agents.UserError("a browser tool works only in the turn of the chat message that brought it")


def with_browser_tools(agent: agents.Agent[Any], tools: list[BrowserTool]) -> agents.Agent[Any]:
    """Return the agent with a page's tools. They never replace its own."""
    taken = {tool.name for tool in agent.tools}
    added = [
        PageTool(tool.name, tool.description, tool.schema, _outside_turn, strict_json_schema=False)
        for tool in tools
        if tool.name not in taken
    ]
    return agent.clone(tools=[*agent.tools, *added]) if added else agent


def is_editable(call: agents.ToolApprovalItem) -> bool:
    """Whether a person may correct the arguments. An input guardrail would check only the model's."""
    tool = next((tool for tool in call.agent.tools if tool.name == call.name), None)
    return getattr(call.raw_item, "type", "") == "function_call" and not getattr(tool, "tool_input_guardrails", None)


def with_edits(items: list[Any], edits: Mapping[tuple[str, str], str]) -> list[Any]:
    """Give calls the arguments with which they were made. `edits` has those by call id and proposed arguments."""

    def edited(item: Any) -> Any:  # noqa: ANN401 - any item
        match item:
            case {"call_id": str(call_id), "arguments": str(proposed)} if (call_id, proposed) in edits:
                return {**item, "arguments": edits[call_id, proposed]}
            case _:
                return item

    return [*map(edited, items)] if edits else items
