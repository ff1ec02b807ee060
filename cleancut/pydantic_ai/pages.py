"""What a chat's page needs from a pydantic-ai run: typed results as soon as they exist, and its own tools."""

# ruff: noqa: ANN401 - the dependencies and tool results of any agent

from __future__ import annotations

from typing import Any

from msgspec.structs import replace
from pydantic_ai import ModelRetry, RunContext, Tool, ToolCallPart, exceptions, messages
from pydantic_ai.capabilities import AbstractCapability, CapabilityOrdering
from pydantic_ai.toolsets import FunctionToolset

from cleancut.adapters import current_transcript
from cleancut.adapters.browser_tools import BrowserTool, ask_browser
from cleancut.adapters.refusals import was_replaced
from cleancut.adapters.results import ToolResult, events_in, result_of
from cleancut.adapters.tool_spec import ToolSpec
from cleancut.pydantic_ai.steps import place


def result_in(part: messages.BaseToolReturnPart | messages.RetryPromptPart) -> ToolResult:
    """Describe the part that answers a call."""
    if isinstance(part, messages.RetryPromptPart):
        return ToolResult(part.model_response(), failed=True)
    if part.outcome != "success":
        return ToolResult(result_of(part.content).text, failed=part.outcome != "denied")
    result = ToolResult(part.model_response_str()) if part.files else result_of(part.content)
    return replace(result, events=events_in(part.metadata))


def result_of_step(outcome: Any) -> ToolResult | None:
    """Describe the record of a tool's step."""
    match outcome:
        case [{"result": {"kind": "tool-return", "return_value": value}}, _] | [{"result": value}, _]:
            return result_of(value)
        case [{"message": str(message)}, _]:
            return ToolResult(message, failed=True)
        case _:
            return None


def show_failure(call: ToolCallPart, error: Exception) -> None:
    """Show at once that a call has failed, if this error is one that the model will get."""
    part = getattr(error, "tool_retry", None) or getattr(error, "tool_failed", None)
    if part is not None:
        current_transcript().show_result(call.tool_call_id, result_in(part))
    elif isinstance(error, ModelRetry | exceptions.ToolFailed):
        current_transcript().show_result(call.tool_call_id, ToolResult(error.message, failed=True))


class ShowResults(AbstractCapability[Any]):
    """Shows each result when its call ends. The run itself reports results only after the last parallel call."""

    def get_ordering(self) -> CapabilityOrdering:
        """Come after the program's hooks, which may redact a result."""
        return CapabilityOrdering(position="outermost", wraps=[AbstractCapability])

    async def wrap_tool_execute(self, ctx: RunContext[Any], *, call: ToolCallPart, **rest: Any) -> Any:
        """Pass the outcome to the transcript."""
        try:
            result = await rest["handler"](rest["args"])
        except Exception as error:
            show_failure(call, error)
            raise
        if was_replaced(place(ctx, call)):
            return result  # pages get the recorded replacement, when the model does
        returned = result if isinstance(result, messages.ToolReturn) else messages.ToolReturn(result)
        part = messages.ToolReturnPart(call.tool_name, returned.return_value, metadata=returned.metadata)
        current_transcript().show_result(call.tool_call_id, result_in(part))
        return result


def browser_toolset(tools: list[BrowserTool]) -> FunctionToolset[Any]:
    """Offer a page's tools to a run."""

    def convert(tool: BrowserTool) -> Tool[Any]:
        async def run(**arguments: object) -> Any:
            result = await ask_browser(tool.name, tool.name, arguments)
            if result.error:
                raise exceptions.ToolFailed(result.error)
            return result.output

        ToolSpec().attach_to(run)
        return Tool.from_schema(run, tool.name, tool.description, tool.schema)

    return FunctionToolset([*map(convert, tools)], id="browser tools")
