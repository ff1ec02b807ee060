"""Ends a handler that is stuck on a failed child task, such as ``queue.join()`` waiting for a dead worker.

The error usually propagates to the handler by itself, so there is a grace period first.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from typing import TYPE_CHECKING, Any, cast

from participant.agents.steps.rules import TurnSteps
from participant.runtime.base.asyncio_internals import has_unretrieved_error
from participant.runtime.execution.replay.children import waits_for_a_queue
from protocol.limits import CHILD_ERROR_TIMEOUT_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.runtime.execution.replay.sequencer import Sequencer

log = logging.getLogger("cleancut.participant.turns")


def end_parked(context: Context, handler: asyncio.Task[Any] | None) -> None:
    """Keep cancelling the handler of a turn that is parked for an operator, until it exits."""
    _poll_until(lambda: _cancel(context, handler))


def abort(context: Context, handler: asyncio.Task[Any] | None, error: BaseException | None) -> None:
    """Fail the attempt with an error that the handler cannot catch."""
    context.calls = context.calls or TurnSteps()
    context.calls.broken = error
    _cancel(context, handler)
    end_parked(context, handler)


def watch_child(context: Context, handler: asyncio.Task[Any] | None, child: asyncio.Task[Any]) -> None:
    """Monitor a child task that ended after a call raised, in case its exception is never retrieved."""
    if handler is not None and has_unretrieved_error(child):
        _poll_until(
            lambda: context.closed or not has_unretrieved_error(child) or _fail_if_stuck(context, handler, child)
        )


def _fail_if_stuck(context: Context, handler: asyncio.Task[Any], dead: asyncio.Task[Any]) -> bool:
    """Fail the turn if it is blocked on a queue, or else warn. Return False while it still has work in progress."""
    assert context.run is not None, "a call has raised"
    sequencer = cast("Sequencer", context.run.sequencer)
    if sequencer.closed:
        return True
    sequencer.add_task(handler)
    if sequencer.calls or sequencer.timers or sequencer.waits_outside():
        return False
    sequencer.forget_ended_tasks()
    is_between_calls = sequencer.busy or not sequencer.is_idle()
    if is_between_calls:
        return False
    if any(map(waits_for_a_queue, list(sequencer.tasks))):
        abort(context, handler, dead.exception())
    else:
        # The handler may be waiting for an application event, and check the task afterwards.
        log.warning(
            "agent %s: a task of its turn has died, but the handler is still waiting. Await that task, or use an "
            "asyncio.TaskGroup",
            context.self_id,
            exc_info=dead.exception(),
        )
    return True


def _cancel(context: Context, handler: asyncio.Task[Any] | None) -> bool:
    return context.closed or handler is None or not handler.cancel()


def _poll_until(check: Callable[[], bool]) -> None:
    """Call a function periodically until it returns True."""

    def due() -> None:
        if not check():
            _poll_until(check)

    asyncio.get_running_loop().call_later(CHILD_ERROR_TIMEOUT_SECONDS, due, context=contextvars.Context())
