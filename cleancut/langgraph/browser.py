"""Lets an agent from LangChain's ``create_agent`` call the tools of a chat's page. It needs ``langchain``."""

# ruff: noqa: ANN401 - the requests and results of any agent

from __future__ import annotations

from typing import Annotated, Any, NotRequired, cast

from langchain.agents.middleware import AgentMiddleware, AgentState
from langchain.agents.middleware.types import PrivateStateAttr
from langchain_core.messages import ToolMessage

from cleancut.adapters.browser_tools import BrowserResult, ask_browser, ask_browser_blocking
from cleancut.adapters.results import result_of
from cleancut.langgraph.memory import add_notes
from cleancut.langgraph.running import BROWSER_TOOLS, Running, running


class _State(AgentState[Any]):
    cleancut_browser_tools: NotRequired[Annotated[bool, PrivateStateAttr]]
    """Never written. A compiled graph does not list its middleware, but it lists this channel."""


class BrowserTools(AgentMiddleware[Any, Any]):
    """A compiled graph's tools are fixed, so pass this in ``middleware=``. A page's tool never replaces the agent's."""

    state_schema = _State

    def wrap_model_call(self, request: Any, handler: Any) -> Any:
        """Offer the page's tools to the model."""
        return handler(_with_browser_tools(request))

    async def awrap_model_call(self, request: Any, handler: Any) -> Any:
        """Offer the page's tools to the model."""
        return await handler(_with_browser_tools(request))

    def wrap_tool_call(self, request: Any, handler: Any) -> Any:
        """Pass a call of such a tool to the page."""
        if not _is_for_browser(request):
            return handler(request)
        call = request.tool_call
        _note("made", call)
        return _message(call, ask_browser_blocking(call["name"], call["id"], call["args"]))

    async def awrap_tool_call(self, request: Any, handler: Any) -> Any:
        """Pass a call of such a tool to the page."""
        if not _is_for_browser(request):
            return await handler(request)
        call = request.tool_call
        _note("made", call)
        return _message(call, await ask_browser(call["name"], call["id"], call["args"]))


def _with_browser_tools(request: Any) -> Any:
    taken = {getattr(tool, "name", None) for tool in request.tools}
    added = [
        {"name": tool.name, "description": tool.description, "parameters": tool.schema}
        for tool in BROWSER_TOOLS.get()
        if tool.name not in taken
    ]
    return request.override(tools=[*request.tools, *added])


def _is_for_browser(request: Any) -> bool:
    is_offered = any(tool.name == request.tool_call["name"] for tool in BROWSER_TOOLS.get())
    return is_offered and request.tool is None and running() is not None


def _note(note_type: str, call: Any) -> None:
    cast("Running", running()).part.notes += add_notes([[note_type, call["id"], ""]])


def _message(call: Any, answer: BrowserResult) -> ToolMessage:
    if answer.error:
        return ToolMessage(answer.error, tool_call_id=call["id"], name=call["name"], status="error")
    result = result_of(answer.output)
    if result.is_json:
        _note("json", call)
    return ToolMessage(result.text, tool_call_id=call["id"], name=call["name"])
