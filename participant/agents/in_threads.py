"""Calls a program's blocking code in its thread: inside of `Hook.in_thread`, and with Django's connections renewed."""

from __future__ import annotations

from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal, TypeAlias

from participant.agents import django_connections

if TYPE_CHECKING:
    from collections.abc import Callable

Work: TypeAlias = Literal["step", "handler", "read"]

THREAD_HOOKS: Final[ContextVar[Callable[[Work, str, Callable[[], Any]], Any] | None]] = ContextVar(
    "hooks in threads", default=None
)
"""Set in each turn and each read of a participant that has such hooks."""


def call_hooked(kind: Work, step: str, function: Callable[..., Any], /, *arguments: object, **keywords: object) -> Any:  # noqa: ANN401 - the function's own
    """Call this in the thread, with the context variables of the turn or read. `step` is "" for a handler."""
    hooks, work = THREAD_HOOKS.get(), partial(function, *arguments, **keywords)
    django_connections.renew()
    try:
        return work() if hooks is None else hooks(kind, step, work)
    finally:
        django_connections.renew(thread_ends=kind == "handler")
