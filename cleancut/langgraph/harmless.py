"""Built-in knowledge about LangChain tools: which are safe to repeat, run a shell, or copy a sub-agent's state."""

# ruff: noqa: ANN401 - any tool

from __future__ import annotations

import inspect
from collections.abc import Iterable
from contextlib import suppress
from types import FunctionType
from typing import Any, Final

from cleancut.adapters import CutOff, ToolRules
from cleancut.langgraph import pinned
from cleancut.langgraph.folders import is_saved

_KNOWN: Final = {
    "langchain.agents.middleware": {"write_todos", "glob_search", "grep_search", "tool_search"},
    "deepagents.middleware": {"task", "ls", "read_file", "glob", "grep", "compact_conversation"},
    "langgraph_supervisor": {"forward_message"},
}
"""Tools that only read, change the graph's state, or run an agent, by the package that defines them."""
_READ_ONLY: Final = {"write_todos", "glob_search", "grep_search", "tool_search", "ls", "read_file", "glob", "grep"}
"""Those among them that never write a file."""
_SHELLS: Final = {"deepagents.middleware.filesystem", "langchain.agents.middleware.shell_tool"}
"""The modules whose tools put a command's exit code into the artifact of their message."""


def _is_harmless(name: str, function: FunctionType) -> bool:
    if any(str(function.__module__).startswith(package) and name in names for package, names in _KNOWN.items()):
        return True
    if (backend := _backend_of(function)) is not None:
        return type(backend).__name__ == "StateBackend" if name == "execute" else is_saved(backend)
    return False


def _backend_of(function: object) -> Any:
    """Return the backend of a file tool or the shell of deepagents, and None for any other function."""
    if not isinstance(function, FunctionType) or function.__module__ != "deepagents.middleware.filesystem":
        return None
    return getattr(inspect.getclosurevars(function).nonlocals.get("self"), "backend", None)


def _edits_only_workspace(name: str, function: object) -> bool:
    backend = _backend_of(function)
    return backend is not None and name != "execute" and is_saved(backend, may_be_shared=True)


def shared_by(tool: Any, channels: Iterable[str]) -> set[str]:
    """Return the state keys that a tool copies from its sub-agent. This is known only for deepagents' ``task``."""
    if getattr(getattr(tool, "func", None), "__module__", "") == "deepagents.middleware.subagents":
        with suppress(KeyError):  # another version
            merge = inspect.getclosurevars(tool.func).nonlocals["_return_command_with_state_update"]
            private = inspect.getclosurevars(merge).nonlocals["private_state_keys"]
            return {*channels} - {*private, *merge.__globals__["_EXCLUDED_STATE_KEYS"]}
    return set()


def exit_code_of(tool: Any, output: object) -> int | None:
    """The exit code in the output of a known shell tool, or None."""
    artifact = getattr(output, "artifact", None)
    if isinstance(artifact, dict) and getattr(function_of(tool), "__module__", "") in _SHELLS:
        return artifact.get("exit_code")
    return None


def function_of(tool: Any, *, blocks: bool = False) -> object:
    """The function behind a tool. `blocks`: the tool is called with ``run``, and not with ``arun``."""
    function = pinned.tool_method(tool, blocks=blocks)
    if function.__module__.startswith("langchain_core.tools"):
        return (not blocks and getattr(tool, "coroutine", None)) or getattr(tool, "func", None)
    return function


def rule_of(tool: Any, rules: ToolRules, *, blocks: bool = False) -> CutOff:
    """What happens to a call of this tool that is interrupted. `blocks` is as for `function_of`."""
    function = function_of(tool, blocks=blocks)
    metadata = tool.metadata or {}
    # langchain.mcp nests the server's annotations, and langchain-mcp-adapters does not.
    hints = (
        metadata.get("mcp", {}).get("tool", {}).get("annotations")
        if isinstance(metadata.get("mcp"), dict)
        else metadata
    )
    harmless = "__handoff_destination" in metadata or (
        isinstance(function, FunctionType) and _is_harmless(tool.name, function)
    )
    if harmless and tool.name in _READ_ONLY:
        hints = {"readOnlyHint": True}
    if not harmless:
        # Two agents of one run may have different tools of the same name.
        only_files = _edits_only_workspace(tool.name, function)
        rules.only_files[tool.name] = rules.only_files.get(tool.name, True) and only_files
    return rules.of(tool.name, function, harmless=harmless, hints=hints)
