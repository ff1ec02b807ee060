"""Finds the nodes that work only as in ``graph.invoke``. A hosted graph runs with ``ainvoke``.

LangGraph runs a node that is a plain function in a thread. LangChain's middleware gets no such help: ``ainvoke`` calls
a plain hook on the event loop, and raises ``NotImplementedError`` for a plain wrapper of model requests or tool calls.
"""

# ruff: noqa: ANN401 - the nodes of any graph

from __future__ import annotations

import enum
import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakKeyDictionary

from langgraph.prebuilt import ToolNode

from cleancut.adapters.turns import setting
from cleancut.langgraph import pinned

_MISSING_WRAPPERS: Final = {"AgentMiddleware.awrap_model_call", "AgentMiddleware.awrap_tool_call"}
_MISSING_SYNC_WRAPPERS: Final = {"AgentMiddleware.wrap_model_call", "AgentMiddleware.wrap_tool_call"}
_PLAIN_PROMPT: Final = "async_wrapped_from_sync"
"""What ``@dynamic_prompt`` makes of a plain function. It calls that on the event loop."""


class _Place(enum.Enum):
    """Where a node runs."""

    LOOP = enum.auto()
    THREAD = enum.auto()
    LOOP_UNTIL_IT_BLOCKS = enum.auto()
    """It has a plain prompt, which async programs have too. Their models may work only with ``ainvoke``."""


class _Blocks(BaseException):
    """Abandons a node on the event loop. Retrying middleware must not catch it."""


_PLACES: Final[WeakKeyDictionary[Any, _Place]] = WeakKeyDictionary()
_MAY_MOVE: Final = ContextVar("cleancut node that may move to a thread", default=False)


async def run(task: Any, invoke: Callable[[], Awaitable[Any]]) -> Any:
    """Await `invoke`, which runs a task. If its node needs that, the task calls the sync function in a thread."""
    node = pinned.callable_of(task)
    if node is not None and node not in _PLACES:
        _PLACES[node] = _place_of(node)
    place = _Place.LOOP if node is None else _PLACES[node]
    if place is not _Place.THREAD:
        with suppress(_Blocks), setting(_MAY_MOVE, place is _Place.LOOP_UNTIL_IT_BLOCKS):
            return await invoke()
        _PLACES[node] = _Place.THREAD
    pinned.run_in_thread(task)
    with setting(_MAY_MOVE, to=False):
        return await invoke()


def move_to_thread_if_possible() -> None:
    """The running node is about to block the event loop with a model or a tool. Restart it in a thread, if it can."""
    if _MAY_MOVE.get():
        raise _Blocks


def _place_of(node: Any) -> _Place:
    is_tool_node = isinstance(node, ToolNode)
    sync_function, async_function = pinned.tool_wrappers(node) if is_tool_node else (node.func, node.afunc)
    if sync_function is None:
        return _Place.LOOP
    if async_function is None:
        return _Place.THREAD
    async_methods = _middleware_methods(async_function)
    if async_methods & _MISSING_WRAPPERS:
        return _Place.THREAD
    has_plain_prompt = any(name.endswith(_PLAIN_PROMPT) for name in async_methods)
    if has_plain_prompt and not _middleware_methods(sync_function) & _MISSING_SYNC_WRAPPERS:
        return _Place.LOOP_UNTIL_IT_BLOCKS
    return _Place.LOOP


def _middleware_methods(function: object) -> set[str]:
    """The qualified names of the methods that ``create_agent`` has composed. It keeps them only in closures."""
    names = set()
    seen = set()
    pending = [function]
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if inspect.ismethod(value):
            names.add(value.__qualname__)
        elif inspect.isfunction(value) and hasattr(value, "__wrapped__"):
            pending.append(value.__wrapped__)
        elif inspect.isfunction(value) and value.__module__ == "langchain.agents.factory":
            pending += _closure_of(value)
        elif type(value) in {list, tuple}:
            pending += value  # type: ignore[arg-type]
    return names


def _closure_of(function: Any) -> Iterator[object]:
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # not assigned
            yield cell.cell_contents
