"""Lets an agent from LangChain's ``create_agent`` call the tools of a chat's page. It needs ``langchain``."""

# ruff: noqa: ANN401 - the requests and results of any agent

from __future__ import annotations

from typing import Annotated, Any, NotRequired

from langchain.agents.middleware import AgentMiddleware, AgentState
from langchain.agents.middleware.types import PrivateStateAttr
from langchain_core.messages import ToolMessage

from cleancut.adapters.browser_tools import ask_browser
from cleancut.adapters.results import result_of
from cleancut.langgraph.memory import add_notes
from cleancut.langgraph.running import BROWSER_TOOLS, running


class _State(AgentState[Any]):
    cleancut_browser_tools: NotRequired[Annotated[bool, PrivateStateAttr]]
    """Never written. A compiled graph does not list its middleware, but it lists this channel."""


class BrowserTools(AgentMiddleware[Any, Any]):
    """A compiled graph's tools are fixed, so pass this in ``middleware=``. A page's tool never replaces the agent's."""

    state_schema = _State

    async def awrap_model_call(self, request: Any, handler: Any) -> Any:
        """Offer the page's tools to the model."""
        taken = {getattr(tool, "name", None) for tool in request.tools}
        added = [
            {"name": tool.name, "description": tool.description, "parameters": tool.schema}
            for tool in BROWSER_TOOLS.get()
            if tool.name not in taken
        ]
        return await handler(request.override(tools=[*request.tools, *added]))

    async def awrap_tool_call(self, request: Any, handler: Any) -> Any:
        """Pass a call of such a tool to the page."""
        call = request.tool_call
        run = running()
        if run is None or request.tool is not None or all(tool.name != call["name"] for tool in BROWSER_TOOLS.get()):
            return await handler(request)
        run.part.notes += add_notes([["made", call["id"], ""]])
        answer = await ask_browser(call["name"], call["id"], call["args"])
        if answer.error:
            return ToolMessage(answer.error, tool_call_id=call["id"], name=call["name"], status="error")
        result = result_of(answer.output)
        if result.is_json:
            run.part.notes += add_notes([["json", call["id"], ""]])
        return ToolMessage(result.text, tool_call_id=call["id"], name=call["name"])
