"""Wraps the application's blocking code in its thread: applies `Hook.in_thread` and refreshes Django's connections.

Django keeps one connection per thread, and refreshes it only around requests. Without this, one database restart
would make all later steps fail. Django is never imported here.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, Literal, TypeAlias

from participant.agents.library_patches import LIBRARY_PATCHES

Work: TypeAlias = Literal["step", "handler", "read"]

THREAD_HOOKS: Final[ContextVar[Callable[[Work, str, Callable[[], Any]], Any] | None]] = ContextVar(
    "cleancut hooks in threads", default=None
)
"""Set in each turn and each read of a participant that has such hooks."""

log = logging.getLogger("cleancut.participant.hooks")

_check: Future[None] | None = None
"""The last check of the connections of Django's async methods."""


def call_hooked(kind: Work, step: str, function: Callable[..., Any], /, *arguments: object, **keywords: object) -> Any:  # noqa: ANN401 - the function's own
    """Call this in the thread, with the context variables of the turn or read. `step` is "" for a handler."""
    hooks = THREAD_HOOKS.get()
    work = partial(function, *arguments, **keywords)
    renew()
    try:
        with LIBRARY_PATCHES:  # a thread may outlive its participant
            return work() if hooks is None else hooks(kind, step, work)
    finally:
        renew(thread_ends=kind == "handler")


def renew(*, thread_ends: bool = False) -> None:
    """Close this thread's connections that are broken or older than ``CONN_MAX_AGE``, as Django does per request."""
    for connection in _connections():
        with _logging_errors(connection):
            (connection.close if thread_ends else connection.close_if_unusable_or_obsolete)()


def renew_for_async() -> None:
    """Have broken connections closed in the one thread in which Django's async methods run.

    That thread runs its jobs in order, so callers need not wait, and a check that is still queued can be shared.
    """
    global _check  # noqa: PLW0603 - there is one such thread in a process
    if "django.db" in sys.modules and (_check is None or _check.running() or _check.done()):
        with suppress(KeyError, AttributeError, RuntimeError):  # Django is being imported, or the interpreter ends
            _check = sys.modules["asgiref.sync"].SyncToAsync.single_thread_executor.submit(_close_broken)


def _close_broken() -> None:
    # Do not close by age: all async code shares these connections, and some of it may be reading from a cursor.
    for connection in _connections():
        with _logging_errors(connection):
            if connection.connection is not None and not connection.in_atomic_block and not connection.is_usable():
                connection.close()


@contextmanager
def _logging_errors(connection: Any) -> Iterator[None]:  # noqa: ANN401 - Django's own
    try:
        yield
    except Exception as error:  # noqa: BLE001 - it must not change the outcome of a step, or leave other connections broken
        log.warning("Django's connection %r cannot be closed: %s", connection.alias, error)


def _connections() -> list[Any]:
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return []
    return list(connections.all(initialized_only=True))
