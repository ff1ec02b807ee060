"""Records the "no" of a ``ToolNode``'s ``wrap_tool_call`` (`cleancut.adapters.refusals`).

The node's own record has it too, but only once all of the node's calls have finished.
"""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from langchain_core.messages import ToolMessage

from cleancut.adapters.refusals import REFUSED, record_refusal, record_refusal_blocking, was_refused_in_step
from cleancut.adapters.transcript import RESULT_WITHHELD
from cleancut.adapters.turns import setting
from cleancut.langgraph import pinned
from cleancut.langgraph.memory import as_json, plain
from cleancut.langgraph.steps.caller import Caller
from cleancut.langgraph.steps.inner_graphs import ENCLOSING_TASK
from cleancut.langgraph.steps.tools import execute_call
from cleancut.langgraph.values import ref_of


@dataclass
class _GuardedCall:
    was_refused: bool
    """By an earlier run of the node."""
    is_allowed: bool = False
    """The wrapper has called its handler."""
    returned: str | None = None
    """The text that the handler has returned."""


_CALL: Final[ContextVar[_GuardedCall | None]] = ContextVar("cleancut guarded call", default=None)


async def guard_call(caller: Caller, inner: Callable[..., Any], node: Any, call: Any, *more: Any, **named: Any) -> Any:
    """Replaces the method with which a ``ToolNode`` passes one call to its wrapper."""
    task = ENCLOSING_TASK.get(None)
    if task is None or pinned.is_single_call(task) or not any(pinned.tool_wrappers(node)):
        return await caller.wait(inner(node, call, *more, **named))
    # A node that makes up its own calls may give them all one id.
    subject = ref_of(as_json(plain(call)).encode()).hex()
    guarded = _GuardedCall(was_refused_in_step(subject))
    with setting(_CALL, guarded):
        message = await caller.wait(inner(node, call, *more, **named))
    if guarded.was_refused or not guarded.is_allowed:
        return await _final(caller, subject, message, REFUSED, is_overruled=guarded.is_allowed)
    if guarded.returned is None or not isinstance(message, ToolMessage):
        return message
    is_replaced = message.text != guarded.returned
    if is_replaced or was_refused_in_step(f"result of {subject}"):
        return await _final(caller, f"result of {subject}", message, RESULT_WITHHELD, is_overruled=not is_replaced)
    return message


async def execute_unless_refused(caller: Caller, inner: Callable[..., Any], node: Any, request: Any, *more: Any) -> Any:
    """Replaces the wrapper's handler."""
    guarded = _CALL.get() or _GuardedCall(was_refused=False)
    guarded.is_allowed = True
    if guarded.was_refused:
        return ToolMessage(REFUSED, tool_call_id=request.tool_call["id"], name=request.tool_call["name"])
    with setting(_CALL, None):  # the tool may run a graph
        message = await execute_call(caller, inner, node, request, *more)
    if isinstance(message, ToolMessage):
        guarded.returned = str(message.text)
    return message


async def _final(caller: Caller, subject: str, message: Any, fallback: str, *, is_overruled: bool) -> Any:
    """Record or replay a "no". If it overrules this run's "yes", the message gets the recorded text."""
    is_message = isinstance(message, ToolMessage)
    # The record does not pass through the graph's serializer, so it would not be encrypted.
    keeps_text = is_message and not is_overruled and not caller.run.may_encrypt
    record = record_refusal_blocking if caller.blocks else record_refusal
    reply = await caller.wait(record(subject, str(message.text) if keeps_text else fallback))
    if is_message and is_overruled:
        return message.model_copy(update={"content": reply, "artifact": None})
    return message
