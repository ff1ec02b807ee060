"""Finds the calls of models and tools that a turn causes without a step. A crash would repeat them.

There are two ways to make one:
    * A handler runs a framework directly, and not through its adapter.
    * A handler, node or tool passes work to a thread that lacks its context variables.

The first fails a strict turn, and is otherwise logged. For the second, the thread must know who started its work. Only
a strict participant makes threads note that, because it means wrapping two methods of the standard library.
"""

# ruff: noqa: ANN401 - the work of any thread

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from typing import Any, Final

from cleancut.adapters.tools import load_adapters
from cleancut.adapters.turns import setting
from participant import Context
from participant.agents.steps.nested import InnerContext
from participant.agents.steps.rules import IN_STEP, INNER
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once

RECORDS_REQUESTS: Final = threading.Event()
"""The program has called `record_model_calls`, which is the way to run a framework without an adapter."""
_STARTED_BY: Final[ContextVar[Context | None]] = ContextVar("starter of a thread's work", default=None)
_IN_SUBMIT: Final = ContextVar("a pool is taking work", default=False)


def replayed_context(*, include_tools: bool = True) -> Context | None:
    """Return the context of the running handler, node or repeatable tool, whose own code a crash would run again.

    Any other step is recorded as a whole, so what it calls needs no records.
    """
    context = INNER.get() if IN_STEP.get() else TURN_CONTEXT.get()
    if not isinstance(context, Context) or context.closed:
        return None
    if not isinstance(context, InnerContext) or context.step_name.startswith("node "):
        return context
    if include_tools and context.repeats and context.step_name.startswith("tool "):
        return context
    return None


def check_plain_call(what: str, remedy: str) -> None:
    """A framework is about to run without steps. Object if a handler has called it, directly or through a thread."""
    check_thread(what)
    if IN_STEP.get() or RECORDS_REQUESTS.is_set():
        return
    if (handler := replayed_context()) is not None:
        handler.warn_or_fail(f"a handler calls {what} without steps, so a crash or a retry repeats its work. {remedy}")


def works_for_a_turn() -> bool:
    """Whether a turn is known to have caused the running code."""
    return TURN_CONTEXT.get() is not None or _STARTED_BY.get() is not None


def check_thread(what: str) -> None:
    """Raise if this thread works for a strict turn that is still running, but cannot take its steps."""
    starter = _STARTED_BY.get()
    if starter is not None and TURN_CONTEXT.get() is None and not starter.closed:
        starter.warn_or_fail(
            f"a thread calls {what} without the context variables of its turn, so a crash repeats the call. "
            "Use asyncio.to_thread, or start the work with contextvars.copy_context().run"
        )


def report_unrecorded(mistake: str, *, include_tools: bool = True) -> None:
    """Warn of a call without a step, or fail a strict turn if a crash would repeat it."""
    context = replayed_context(include_tools=include_tools)
    if context is None:
        warn_once(mistake)
    else:
        context.warn_or_fail(mistake)


def watch() -> None:
    """Enable all checks. A strict participant calls this, since its program may not have imported any adapter."""
    load_adapters()
    _watch_threads()


def _strict_starter() -> Context | None:
    context = replayed_context()
    return context if context is not None and context.strict else None


def _run_for(starter: Context, work: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    with setting(_STARTED_BY, starter):
        return work(*arguments, **keywords)


@functools.cache
def _watch_threads() -> None:
    original_submit: Callable[..., Any] = ThreadPoolExecutor.submit
    original_start = threading.Thread.start

    @functools.wraps(original_submit)
    def submit(pool: ThreadPoolExecutor, work: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        starter = _strict_starter()
        if starter is None:
            return original_submit(pool, work, *arguments, **keywords)
        with setting(_IN_SUBMIT, to=True):
            return original_submit(pool, _run_for, starter, work, *arguments, **keywords)

    @functools.wraps(original_start)
    def start(thread: threading.Thread) -> None:
        starter = _strict_starter()
        # A pool's new thread will also work for others.
        if starter is not None and not _IN_SUBMIT.get():
            vars(thread)["run"] = functools.partial(_run_for, starter, thread.run)
        original_start(thread)

    ThreadPoolExecutor.submit = submit  # type: ignore[assignment]
    threading.Thread.start = start  # type: ignore[assignment]
