"""Records the definitions of the tools that a response calls, and restores them when that response is replayed.

pydantic-ai computes its tools again for each request. By the time of a replay, a deploy or a ``prepare=`` function may
have changed them, and the run would take another path than the one that its later records belong to.
"""

# ruff: noqa: ANN401 - the dependencies and tool results of any agent

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Final, NoReturn, TypeAlias, TypedDict

from blake3 import blake3
from pydantic_ai import ModelResponse, ModelRetry, RunContext, Tool
from pydantic_ai.toolsets import AbstractToolset, FunctionToolset, ToolsetTool, WrapperToolset
from pydantic_core import to_json

from cleancut.adapters.recorded_calls import GONE

RECORD_KEY: Final = "cleancut_tools"
"""The entry of a request's record that holds its `Definitions`. Releases before 0.5.0 wrote none."""


class Definition(TypedDict):
    """What decides how a run handles a call. Descriptions only matter to the model, which has already answered."""

    kind: Any
    sequential: bool
    max_retries: int
    parameters: str
    """A digest of the JSON schema."""


Definitions: TypeAlias = dict[str, Definition | None]
"""By the name of each tool that a response calls. None if no such tool was offered."""
UNRECORDED: Final = Definition(kind="function", sequential=False, max_retries=1, parameters="")
"""Assumed for a missing tool whose call was recorded without its definition."""


def definitions_for(ctx: RunContext[Any], response: ModelResponse) -> Definitions:
    """Describe the tools that a response calls, as the run offers them now."""
    if ctx.tool_manager is None or ctx.tool_manager.tools is None:
        return {}
    return {call.tool_name: _describe(ctx.tool_manager.tools.get(call.tool_name)) for call in response.tool_calls}


def _describe(tool: ToolsetTool[Any] | None) -> Definition | None:
    if tool is None:
        return None
    schema = to_json(tool.tool_def.parameters_json_schema, fallback=str)
    return Definition(
        kind=tool.tool_def.kind,
        sequential=tool.tool_def.sequential,
        max_retries=tool.max_retries,
        parameters=blake3(schema).hexdigest(length=8),
    )


async def missing_tool(**_arguments: object) -> NoReturn:
    """The function of a tool that is no longer offered. A finished call gets its record, and never comes here."""
    raise ModelRetry(GONE)


@dataclass
class _WithStandIn(WrapperToolset[Any]):
    """Routes the calls of one missing tool, until the run's next request."""

    name: str
    stand_in: AbstractToolset[Any]

    async def for_run_step(self, ctx: RunContext[Any]) -> AbstractToolset[Any]:
        return await self.wrapped.for_run_step(ctx)

    async def call_tool(
        self, name: str, tool_args: dict[str, Any], ctx: RunContext[Any], tool: ToolsetTool[Any]
    ) -> Any:
        toolset = self.stand_in if name == self.name else self.wrapped
        return await toolset.call_tool(name, tool_args, ctx, tool)


async def restore(
    ctx: RunContext[Any],
    name: str,
    recorded: Definition | None,
    as_steps: Callable[[AbstractToolset[Any]], AbstractToolset[Any]],
) -> None:
    """Offer a tool as it was recorded, for the calls of the current response. `as_steps` makes a toolset durable."""
    manager = ctx.tool_manager
    assert manager is not None, "`definitions_for` has found a difference"
    assert manager.tools is not None, "as above"
    tool = manager.tools.get(name)
    if recorded is None:
        # The model was told that there is no such tool, and may have done the same with another one.
        manager.tools = {other: kept for other, kept in manager.tools.items() if other != name}
        return
    if recorded["kind"] == "output":
        return  # it is no step, and only today's type can build the run's result
    if tool is None or (tool.tool_def.kind == "external" and recorded["kind"] != "external"):
        missing = Tool[Any].from_schema(missing_tool, name, GONE, {"type": "object"})
        stand_in = as_steps(FunctionToolset([missing], id="missing tools"))
        tool = (await stand_in.get_tools(ctx))[name]
        manager.toolset = _WithStandIn(manager.toolset, name, stand_in)
    definition = replace(tool.tool_def, sequential=recorded["sequential"])
    # An approval that the tool needs now still applies to the calls that have not finished.
    if recorded["kind"] != "function":
        definition = replace(definition, kind=recorded["kind"])
    manager.tools = manager.tools | {name: replace(tool, tool_def=definition, max_retries=recorded["max_retries"])}
