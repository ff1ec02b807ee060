"""Fails a turn whose step has changed plain data in its arguments. No I/O.

A finished step does not run again. If it has filled a list that the handler then pays from, a replay finds that list
empty. The change is found only afterwards, when the step may have acted. So the step keeps its outcome, with a note
that fails each retry of the same code.

Events, locks and clients are not watched, and neither is a long-lived object, which no replay creates again.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.agents.steps.heuristics.forms import sort_of
from participant.agents.steps.heuristics.long_lived import long_lived_name, long_lived_path
from participant.agents.steps.nested import top_of
from participant.agents.steps.rules import INNER
from participant.agents.steps.spec import NO_SPEC, spec_of
from participant.effects.entries import plain_name
from participant.state.in_step import ArgumentWatch
from protocol import checks
from protocol.epochs.journal import CHANGED_ARGUMENT, note_in
from protocol.values import arrays

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from participant.agents.context import Context
    from participant.agents.steps.rules import StepCall


_LARGE_BYTES: Final = 65_536
"""A check reads this much in about 0.1 ms. Larger arguments are watched only if no others are."""


def with_argument_watch[T](
    context: Context, step: StepCall, call: Callable[[], Coroutine[Any, Any, T]]
) -> Callable[[], Coroutine[Any, Any, T]]:
    """Wrap the call of a step's function, if that gets mutable plain data. `context` is that of the handler."""
    caller = INNER.get() or context
    arguments = {name: value for name, value in _arguments_of(step, caller).items() if _may_change(value)}
    if not arguments or caller.run is None:
        return call
    watch = ArgumentWatch(arguments, partial(_fail_for_change, context, step, arguments))
    is_large = len(step.encoded_intent) > _LARGE_BYTES
    return partial(watch.around, call, context.host.state, caller.run.sequencer, is_large=is_large)


def _arguments_of(step: StepCall, caller: Context) -> dict[str, object]:
    spec = spec_of(step.function)
    if spec is NO_SPEC:
        return {str(number): value for number, value in enumerate(step.arguments, start=1)} | step.keywords
    # A framework decodes a tool's arguments for that call alone, so nobody else sees a change.
    is_tool_call = top_of(caller).is_conversation or not caller.has_script
    return {} if spec.wrapped_call is None or is_tool_call else spec.wrapped_call.arguments


def _may_change(value: object) -> bool:
    cls: Any = type(value)
    return sort_of(cls) in {"container", "record"} or cls is bytearray or bool(arrays.library_of(cls))


def _fail_for_change(context: Context, step: StepCall, arguments: dict[str, object], name: str) -> None:
    assert context.run is not None, "a step was started"
    host = context.host
    value = arguments[name]
    is_long_lived = long_lived_name(host.agent, host.fixtures, "", value) or long_lived_path(
        host.agent, host.fixtures, value
    )
    if step.state_change or is_long_lived:
        return
    mistake = _describe(context, step, name)
    if context.waives(checks.CHANGED_ARGUMENT, mistake):
        return
    if not context.closed or context.run.top.ended_uncommitted:
        step.state_change = _note_prefix(context, step) + name
    if not context.closed:
        context.fail_turn(checks.CHANGED_ARGUMENT.describe(mistake))


def refuse_lost_argument(context: Context, step: StepCall, notes: str) -> None:
    """Fail a turn that gets the outcome of a step which has changed an argument, until its code is corrected."""
    if not context.closed and (name := note_in(notes, _note_prefix(context, step))):
        raise context.fail_turn(checks.CHANGED_ARGUMENT.describe(_describe(context, step, name)))


def _note_prefix(context: Context, step: StepCall) -> str:
    assert context.run is not None, "a step was started"
    return f"{CHANGED_ARGUMENT}{context.run.records.code_version_of(step)}: "


def _describe(context: Context, step: StepCall, name: str) -> str:
    return (
        f"step {plain_name(step.name)} of {context.self_id} has changed its argument {name}. A finished step does not "
        "run again, so a replay would lack the change. Return the new value from the step, or change a copy inside it"
    )
