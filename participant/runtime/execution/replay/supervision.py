"""Ends a handler that waits for a strand which has got an error, as ``queue.join()`` waits for a worker that has died.

The error mostly reaches the handler by itself, so it gets some time for that.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from typing import TYPE_CHECKING, Any, cast

from participant.agents.steps.rules import TurnSteps
from participant.runtime.execution.replay.strands import waits_for_a_queue
from protocol.limits import STRANDS_PATIENCE_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.runtime.execution.replay.order import Order

log = logging.getLogger("cleancut.participant.turns")


def end_parked(context: Context, handler: asyncio.Task[Any] | None) -> None:
    """The turn is parked. Its handler is cancelled until it has ended."""
    _insist(lambda: _cancel(context, handler))


def watch_strand(context: Context, handler: asyncio.Task[Any] | None, strand: asyncio.Task[Any]) -> None:
    """A task has ended after it got the error of a call."""
    if handler is not None and _is_unheeded(strand):
        _insist(lambda: context.closed or not _is_unheeded(strand) or _fail_if_stuck(context, handler, strand))


def _is_unheeded(task: asyncio.Task[Any]) -> bool:
    # Nothing public tells whether a task has an error that nobody has taken.
    return getattr(task, "_log_traceback", False)


def _fail_if_stuck(context: Context, handler: asyncio.Task[Any], dead: asyncio.Task[Any]) -> bool:
    """Returns False while the turn still has something to do."""
    order: Order = cast("Any", context.run).order
    if order.closed:
        return True
    order.add_task(handler)
    if order.calls or order.timers or order.waits_outside():
        return False
    if any(map(waits_for_a_queue, list(order.tasks))):
        context.calls = context.calls or TurnSteps()
        context.calls.broken = dead.exception()
        _cancel(context, handler)
        end_parked(context, handler)
    else:
        # It may wait for an event that the program sets, and look at the task afterwards.
        log.warning(
            "agent %s: a task of its turn has died, and the handler waits on without knowing. Await that task, or use an "
            "asyncio.TaskGroup", context.self_id, exc_info=dead.exception(),
        )  # fmt: skip
    return True


def _cancel(context: Context, handler: asyncio.Task[Any] | None) -> bool:
    return context.closed or handler is None or not handler.cancel()


def _insist(look: Callable[[], bool]) -> None:
    """Call a function again and again, with pauses, until it returns True."""

    def due() -> None:
        if not look():
            _insist(look)

    asyncio.get_running_loop().call_later(STRANDS_PATIENCE_SECONDS, due, context=contextvars.Context())
