"""Access to the running turn from code that a handler calls."""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NoReturn, cast

from participant.agents.blocking import BlockingContext
from participant.agents.context import Context
from participant.agents.replay.history import Standing
from participant.agents.steps.changed_arguments import with_argument_watch
from participant.agents.steps.heuristics.forms import PRIMITIVES
from participant.agents.steps.rules import IN_STEP, INNER, StepCall, refuse_in_step
from participant.state.fields import TURN_CONTEXT
from participant.state.in_step import StepWatch, describe_change
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.epochs.journal import CHANGED_STATE, note_in
from protocol.errors import LocalProtocolError

IN_THREAD: Final[ContextVar[BlockingContext | None]] = ContextVar("cleancut blocking turn", default=None)
"""The context of the blocking handler that is running in this thread."""


class _OnlyStreams:
    """What `current` gives to the function of a step that must not be repeated."""

    def __init__(self, context: Context, step: str) -> None:
        self.stream = context.stream
        self.team = context.team
        self.blocking = self
        self._agent = context.self_id
        self._step = step

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        if name in {"step", "call", "ask"}:
            refuse_in_step(self._agent, f"current().{name}")
        raise LocalProtocolError(
            f"current().{name} inside of step {self._step}: a finished step does not run again, so what it sent "
            "would be lost after a crash; give the function what it needs as arguments"
        )


def current() -> Context:
    """The ``ctx`` of the handler that has called this code, directly or through tasks.

    Below a handler with ``blocking=True`` it is that handler's `BlockingContext`. In the function of an
    ``idempotent`` or ``repeatable`` step, it takes steps, calls and asks, but sends nothing. In that of any other step
    it only streams, and has `Context.team`.

    Raises:
        LocalProtocolError: No turn runs here, or the turn is over.
    """
    # Background tasks that a non-repeatable step left behind keep running, but cannot take steps.
    # Those of an unfinished one get an error. They would act without records, and its next call would act again.
    if (inner := INNER.get()) is not None and (not inner.closed or inner.repeats or inner.is_unfinished):
        inner.check_open()
        return cast("Context", inner)
    context = TURN_CONTEXT.get()
    if not isinstance(context, Context):
        raise LocalProtocolError("current() outside of a turn: only code that a handler calls has a context")
    if step := IN_STEP.get():
        return cast("Context", _OnlyStreams(context, step))
    context.check_open()
    return cast("Context", IN_THREAD.get() or context)


def report(check: checks.Check, mistake: str, about: object = None) -> None:
    """Like `Context.report_mistake`, for the turn that has called this code. Outside a turn, it only warns."""
    context = TURN_CONTEXT.get()
    if isinstance(context, Context):
        context.report_mistake(check, mistake, about)
    else:
        warn_once(check.describe(mistake), about)


def watched[T](
    step: StepCall, call: Callable[[], Coroutine[Any, Any, T]], arguments: Collection[object]
) -> Coroutine[Any, Any, T]:
    """Call a step's function, and detect if it changes the agent's state or its own arguments."""
    context = TURN_CONTEXT.get()
    if not isinstance(context, Context) or context.run is None:
        return call()
    state = context.host.state
    on_change = partial(_fail_for_change, context, step)
    is_adopted = context.run.top.history.standing is Standing.ADOPTED
    watch = StepWatch(state, step.name, context.run.sequencer, on_change, only_warns=is_adopted)
    if PRIMITIVES.issuperset(map(type, arguments)):
        return watch.around(call, arguments)
    return with_argument_watch(context, step, partial(watch.around, call, arguments))()


def _fail_for_change(context: Context, step: StepCall, culprit: str, field: str) -> None:
    """Fail the turn, and note the change in the step's outcome, since a retry would skip the step and commit."""
    assert context.run is not None, "a step was started"
    if context.waives(checks.CHANGE_IN_STEP, describe_change(culprit, context.self_id, field)):
        return
    if not context.closed or context.run.top.ended_uncommitted:
        step.state_change = _change_prefix(context) + field
    if not context.closed:
        context.fail_turn(checks.CHANGE_IN_STEP.describe(describe_change(culprit, context.self_id, field)))


def refuse_lost_change(context: Context, step: StepCall, notes: str) -> None:
    """Fail a turn that gets the outcome of a step which has changed state, until its code is corrected."""
    if context.closed:
        return
    if field := note_in(notes, _change_prefix(context)):
        raise context.fail_turn(checks.CHANGE_IN_STEP.describe(describe_change(step.name, context.self_id, field)))


def _change_prefix(context: Context) -> str:
    assert context.run is not None, "a step was started"
    return f"{CHANGED_STATE}{context.run.records.code_version}: "
