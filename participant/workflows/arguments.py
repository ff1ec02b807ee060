"""Checks and adjusts what a workflow passes to its context."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING, Final, cast

from participant.agents.steps.rules import IN_STEP, is_async
from protocol.errors import ConfigError, LimitExceeded, LocalProtocolError, Unsavable
from protocol.ids import is_visible_text
from protocol.limits import LABEL_BYTES_MAX

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.workflow_run import WorkflowRun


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
    run = cast("HandlerRun | None", context.run)
    assert run is not None and run.workflow is not None, "it has started"  # noqa: PT018
    return run.workflow


def note_mistake(context: Context, error: Exception) -> None:
    """Have the workflow skip its remaining attempts if this error ends it."""
    run = cast("HandlerRun | None", context.run)
    if run is not None and run.workflow is not None:
        run.workflow.mistake = error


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


def at_least_zero[T](duration: T) -> T | float:
    """Turn a wait until a time that has passed into a wait of zero."""
    return 0 if _has_passed(duration) else duration


def at_least_a_moment[T](timeout: T) -> T | float:
    """Like `at_least_zero`, for a timeout that must be positive."""
    return _MOMENT_SECONDS if _has_passed(timeout) else timeout


def status_line(status: object) -> str:
    """Fit any text, such as an error's, into one short line."""
    text = str.__str__(status) if isinstance(status, str) else str(status)  # the value, if it is a member of an enum
    if len(text) > STATUS_CHARS_MAX:
        text = text[: STATUS_CHARS_MAX - 3] + "..."
    return _one_line(text)


def fitted_labels(labels: object) -> object:
    """Fit each text into a label. Wrong types are left for the usual check."""
    return _with_texts(labels, _label_line)


def fitted_headers(headers: object) -> object:
    """Remove control characters from each text. None is cut, since a header may be an id or a signature."""
    return _with_texts(headers, _one_line)


def _with_texts(values: object, fit: Callable[[str], str]) -> object:
    if not isinstance(values, Mapping):
        return values
    return {name: fit(value) if isinstance(value, str) else value for name, value in values.items()}


def _label_line(text: str) -> str:
    line = _one_line(text)
    if len(line.encode()) <= LABEL_BYTES_MAX:
        return line
    return line.encode()[: LABEL_BYTES_MAX - 3].decode(errors="ignore") + "..."


def _one_line(text: str) -> str:
    if is_visible_text(text):
        return text
    return " ".join("".join(char if is_visible_text(char) else " " for char in text).split())
