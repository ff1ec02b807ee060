"""Which of LangChain's tools are repeated after a crash, though nobody has given them a rule."""

# ruff: noqa: ANN401 - any tool

from __future__ import annotations

import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType, FunctionType
from typing import Any, Final

from langchain_core.messages import BaseMessage
from langgraph.types import Command, Send

from cleancut.adapters import CutOff, ToolRules

_KNOWN: Final = {
    "langchain.agents.middleware": {"write_todos", "glob_search", "grep_search", "tool_search"},
    "deepagents.middleware": {"task", "ls", "read_file", "glob", "grep", "compact_conversation"},
    "langgraph_supervisor": {"forward_message"},
}
"""By the package of their functions. They only read, change the graph's state, or run an agent."""
_BUILTINS: Final = {"len", "str", "int", "list", "dict", "next", "reversed", "isinstance"}
_ATTRIBUTES: Final = {"PARENT", "state", "tool_call_id", "messages", "tool_calls", "content", "id", "get", "append"}


def _names(code: CodeType) -> Iterator[tuple[str, str]]:
    """Each global, attribute and import that the code names, and how."""
    for each in dis.get_instructions(code):
        if isinstance(each.argval, CodeType):
            yield from _names(each.argval)
        elif each.opcode in dis.hasname:
            yield each.opname, each.argval


@functools.lru_cache(1024)
def _only_makes_a_command(function: FunctionType) -> bool:
    """That a tool returns a `Command` says nothing, as it may have paid before. This one has no way to the world outside."""
    names, bound = set(_names(function.__code__)), inspect.getclosurevars(function).nonlocals
    values = [*bound.values(), *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for how, name in names:
        if how == "LOAD_GLOBAL" and name not in _BUILTINS:
            values.append(function.__globals__.get(name, function))
        elif how != "LOAD_GLOBAL" and (how not in {"LOAD_ATTR", "LOAD_METHOD"} or name not in _ATTRIBUTES):
            return False
    return any(each is Command for each in values) and all(
        issubclass(each, Command | Send | BaseMessage) if isinstance(each, type) else isinstance(each, str | int | None)
        for each in values
    )


def _is_harmless(name: str, function: FunctionType) -> bool:
    if any(str(function.__module__).startswith(package) and name in names for package, names in _KNOWN.items()):
        return True
    if function.__module__ == "deepagents.middleware.filesystem":
        backend = getattr(inspect.getclosurevars(function).nonlocals.get("self"), "backend", None)
        return type(backend).__name__ == "StateBackend"
    return _only_makes_a_command(function)


def rule_of(tool: Any, rules: ToolRules) -> CutOff:
    """What happens to a call of this tool that is cut off."""
    function, marks = getattr(tool, "coroutine", None) or getattr(tool, "func", None), tool.metadata or {}
    # langchain.mcp nests the server's annotations, and langchain-mcp-adapters does not.
    hints = marks.get("mcp", {}).get("tool", {}).get("annotations") if isinstance(marks.get("mcp"), dict) else marks
    harmless = "__handoff_destination" in marks or (
        isinstance(function, FunctionType) and _is_harmless(tool.name, function)
    )
    return rules.of(tool.name, function, harmless=harmless, hints=hints)
