"""Checks and adjusts what a workflow passes to its context."""

from __future__ import annotations

from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Final, TypeVar

from participant.agents.steps.rules import IN_STEP, is_async
from protocol.errors import ConfigError, LimitExceeded, LocalProtocolError, Unsavable
from protocol.ids import is_visible_text

if TYPE_CHECKING:
    from collections.abc import Iterator

    from participant.agents.context import Context
    from participant.runtime.execution.turns.workflow_run import WorkflowRun

T = TypeVar("T")

MISTAKES: Final = (TypeError, ValueError, AttributeError, ConfigError, LimitExceeded, Unsavable)
"""The errors with which a method of ``ctx`` refuses its arguments. A replay would pass the same ones."""
STATUS_CHARS_MAX: Final = 200
_MOMENT_SECONDS: Final = 1e-9


def running_workflow(context: Context, method: str) -> WorkflowRun:
    """Return the run of a workflow whose own function is calling `method`."""
    context.check_open()
    caller = context.host.caller
    if IN_STEP.get() or (caller is not None and caller.threads.is_other()):
        raise LocalProtocolError(
            f"workflow {context.self_id}: {method} was called in a step or a thread, which a replay may skip. "
            "Return what is needed, and call it in the workflow"
        )
    assert context.run is not None and context.run.workflow is not None, "it has started"  # noqa: PT018
    return context.run.workflow


def note_mistake(context: Context, error: Exception) -> None:
    """Have the workflow skip its remaining attempts if this error ends it."""
    if context.run is not None and context.run.workflow is not None:
        context.run.workflow.mistake = error


@contextmanager
def noting_mistakes(context: Context) -> Iterator[None]:
    """Apply `note_mistake` to what the block raises."""
    try:
        yield
    except MISTAKES as error:
        note_mistake(context, error)
        raise


def is_plain_function(value: object) -> bool:
    """Whether calling it gives a result, and not a coroutine, which would always count as true."""
    return callable(value) and not is_async(value)


def _has_passed(duration: object) -> bool:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    return isinstance(seconds, int | float) and seconds <= 0


def at_least_zero(duration: T) -> T | float:
    """Turn a wait until a time that has passed into a wait of zero."""
    return 0 if _has_passed(duration) else duration


def at_least_a_moment(timeout: T) -> T | float:
    """Like `at_least_zero`, for a timeout that must be positive."""
    return _MOMENT_SECONDS if _has_passed(timeout) else timeout


def status_line(status: object) -> str:
    """Fit any text, such as an error's, into one short line."""
    text = str.__str__(status) if isinstance(status, str) else str(status)  # the value, if it is a member of an enum
    if len(text) > STATUS_CHARS_MAX:
        text = text[: STATUS_CHARS_MAX - 3] + "..."
    if is_visible_text(text):
        return text
    return " ".join("".join(char if is_visible_text(char) else " " for char in text).split())
