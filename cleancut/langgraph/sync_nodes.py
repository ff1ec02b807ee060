"""Decides whether a node of a hosted graph runs on the event loop or in a thread. Such a graph runs with ``ainvoke``.

LangGraph runs a node that is a plain function in a thread. LangChain's middleware gets no such help: ``ainvoke`` calls
a plain hook on the event loop, and raises ``NotImplementedError`` for a plain wrapper of model requests or tool calls.
No place suits every hook, so ``kind(hooks=...)`` declares one. A hook that fails for its place names that option.
"""

# ruff: noqa: ANN401 - the nodes of any graph

from __future__ import annotations

import enum
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from types import FunctionType, MethodType
from typing import Any, Final, Literal, TypeAlias
from weakref import WeakKeyDictionary

from langgraph.prebuilt import ToolNode

from cleancut.adapters.origins import origins_of
from cleancut.langgraph import pinned
from cleancut.langgraph.memory import Part
from protocol.errors import describe

HookPlace: TypeAlias = Literal["loop", "thread"]
DECLARED_PLACE: Final[ContextVar[HookPlace | None]] = ContextVar("cleancut place of plain hooks", default=None)
"""The ``hooks=`` of the running kind."""
_HOOK_NODES: Final = (".before_agent", ".before_model", ".after_model", ".after_agent", "_model_hook")
"""How the names of the nodes end that ``create_agent`` and ``create_react_agent`` make of hooks."""
_MISSING_WRAPPERS: Final = {"AgentMiddleware.awrap_model_call", "AgentMiddleware.awrap_tool_call"}
_MISSING_SYNC_WRAPPERS: Final = {"AgentMiddleware.wrap_model_call", "AgentMiddleware.wrap_tool_call"}
_AGENT_FACTORY: Final = "langchain.agents.factory"
_MIDDLEWARE_PACKAGES: Final = ("langchain.", "langchain_anthropic.", "deepagents.")
_DYNAMIC_PROMPT: Final = "dynamic_prompt.<locals>."
_PLAIN_PROMPT: Final = "async_wrapped_from_sync"
"""What ``@dynamic_prompt`` makes of a plain function. It calls that on the event loop."""
_WRONG_THREAD: Final = ("no running event loop", "no current event loop", "in that same thread", "in main thread")
"""What asyncio, sqlite3 and signal say. These errors have no classes of their own."""


class PlainCode(enum.Enum):
    """The middleware of a node that is not ``async``."""

    HOOK = enum.auto()
    """It runs in a thread by default, so that it may block."""
    PROMPT = enum.auto()
    """It runs on the loop by default. Async programs have these too, and their models may lack ``invoke``."""
    WRAPPER = enum.auto()
    """It always runs in a thread, since it blocks until its model request or tool call has ended."""


class MisplacedHook(Exception):
    """A hook has failed for being in a thread. It has no cause, so that ``rejects=`` cannot take it for a "no"."""


_PLAIN_CODE: Final[WeakKeyDictionary[Any, PlainCode | None]] = WeakKeyDictionary()


def plain_code_of(task: Any) -> PlainCode | None:
    """The sort of plain middleware in a task's node, or None if LangGraph can run that node as it is."""
    node = pinned.callable_of(task)
    if node is None:
        return None
    if node not in _PLAIN_CODE:
        _PLAIN_CODE[node] = _classify(node)
    return _PLAIN_CODE[node]


async def run(task: Any, part: Part, invoke: Callable[[], Awaitable[Any]], place: HookPlace | None) -> Any:
    """Await `invoke`, which runs a task. If its node belongs in a thread, the task calls the sync function there.

    Raises:
        MisplacedHook: The node needs the event loop's thread.
    """
    code = plain_code_of(task)
    if not _belongs_in_thread(code, place):
        return await invoke()
    try:
        with pinned.running_in_thread(task):
            return await invoke()
    except Exception as error:
        if not _would_work_on_loop(code, part, error):
            raise
        remedy = 'Pass hooks="loop" to kind(), or make the hook async'
        if code is PlainCode.WRAPPER:
            remedy = "Make wrap_model_call or wrap_tool_call async, and await its handler"
        misplaced = MisplacedHook(
            f"node {task.name} needs the event loop's thread, but a hook that is not async runs in another. "
            f"{remedy}. It has raised {describe(error)}"
        )
        raise misplaced.with_traceback(error.__traceback__) from None


def _would_work_on_loop(code: PlainCode | None, part: Part, error: Exception) -> bool:
    if origins_of(error):
        return False  # a model or a tool has raised it
    if part.parts and code is not PlainCode.WRAPPER:
        return False  # on the loop, a plain hook cannot call a model or a tool
    return any(text in str(error) for text in _WRONG_THREAD)


def _belongs_in_thread(code: PlainCode | None, place: HookPlace | None) -> bool:
    if code is PlainCode.HOOK:
        return place != "loop"
    if code is PlainCode.PROMPT:
        return place == "thread"
    return code is PlainCode.WRAPPER


def runs_hooks(task: Any) -> bool:
    """Whether a task's node is a hook, or has middleware around its model request or its tool calls."""
    if task.name.endswith(_HOOK_NODES):
        return True
    node = pinned.callable_of(task)
    if isinstance(node, ToolNode):
        return any(pinned.tool_wrappers(node))
    return getattr(getattr(node, "func", None), "__module__", "") == _AGENT_FACTORY


def only_builds_prompt(task: Any) -> bool:
    """Whether a task's node has a ``@dynamic_prompt``, and no other wrapper that could be the program's guardrail."""
    node = pinned.callable_of(task)
    if node is None or isinstance(node, ToolNode):
        return False
    wrappers = [method for function in _functions_of(node) for method in middleware_of(function)]
    others = [method for method in wrappers if not method.__qualname__.startswith(_DYNAMIC_PROMPT)]
    return len(others) < len(wrappers) and all(map(_is_built_in, others))


def _is_built_in(method: MethodType) -> bool:
    # LangChain's decorators, such as `@wrap_model_call`, make local functions around the program's own.
    return method.__module__.startswith(_MIDDLEWARE_PACKAGES) and "<locals>" not in method.__qualname__


def _functions_of(node: Any) -> tuple[Any, Any]:
    return pinned.tool_wrappers(node) if isinstance(node, ToolNode) else (node.func, node.afunc)


def _classify(node: Any) -> PlainCode | None:
    sync_function, async_function = _functions_of(node)
    if sync_function is None:
        return None
    if async_function is None:
        return PlainCode.HOOK
    async_methods = _middleware_methods(async_function)
    if async_methods & _MISSING_WRAPPERS:
        return PlainCode.WRAPPER
    has_plain_prompt = any(name.endswith(_PLAIN_PROMPT) for name in async_methods)
    if has_plain_prompt and not _middleware_methods(sync_function) & _MISSING_SYNC_WRAPPERS:
        return PlainCode.PROMPT
    return None


def _middleware_methods(function: object) -> set[str]:
    return {method.__qualname__ for method in middleware_of(function)}


def middleware_of(function: object) -> list[MethodType]:
    """The methods that ``create_agent`` has composed. It keeps them only in closures."""
    methods = []
    seen = set()
    pending = [function]
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if inspect.ismethod(value):
            methods.append(value)
        elif inspect.isfunction(value) and hasattr(value, "__wrapped__"):
            pending.append(value.__wrapped__)
        elif inspect.isfunction(value) and value.__module__ == _AGENT_FACTORY:
            pending += _closure_of(value)
        elif type(value) in {list, tuple}:
            pending += value  # type: ignore[arg-type]
    return methods


def _closure_of(function: FunctionType) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned
            yield cell.cell_contents
