"""Lists the tools of a pydantic-ai agent for ``cleancut check``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pydantic_ai.toolsets import CombinedToolset, FunctionToolset, PrefixedToolset, RenamedToolset, WrapperToolset

from cleancut.adapters.listing import describe_tool, describe_toolset, listing
from cleancut.pydantic_ai.pinned import hints_of

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from pydantic_ai import Tool
    from pydantic_ai.toolsets import AbstractToolset

    from cleancut.adapters import ToolRules
    from participant.agents.steps.interruptions import Interruptions


def list_toolsets(toolsets: Iterable[AbstractToolset[Any]], rules: ToolRules) -> Interruptions:
    """List the tools under the names that the model sees, which are those that ``cut_off=`` takes."""
    items = []
    for name, tool in _tools(*toolsets):
        if tool is None:
            items.append(describe_toolset(name, rules))
            continue
        rule = rules.of(name, tool.function, hints=hints_of(tool.tool_def))
        items.append(describe_tool(name, tool.function, rule, rules))
    return listing(items, rules)


def _tools(*toolsets: AbstractToolset[Any]) -> Iterator[tuple[str, Tool[Any] | None]]:
    """Yield each tool with its name, and None for a toolset whose tools are known only during a run."""
    for toolset in toolsets:
        if isinstance(toolset, FunctionToolset):
            yield from toolset.tools.items()
        elif isinstance(toolset, CombinedToolset):
            yield from _tools(*toolset.toolsets)
        elif isinstance(toolset, WrapperToolset):
            for name, tool in _tools(toolset.wrapped):
                yield _outer_name(toolset, name), tool
        else:
            yield toolset.id or type(toolset).__name__, None


def _outer_name(wrapper: WrapperToolset[Any], name: str) -> str:
    if isinstance(wrapper, PrefixedToolset):
        return f"{wrapper.prefix}_{name}"
    if isinstance(wrapper, RenamedToolset):
        return next((new for new, old in wrapper.name_map.items() if old == name), name)
    return name
