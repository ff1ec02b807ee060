"""Reports a step, question or call that is never awaited, and so has not run.

That is known when its coroutine is dropped, or at the latest when its turn commits. It is no mistake if the program
has closed the coroutine. Nor is it if an error, a timeout or a cancellation has come since its creation: a loop over
prepared steps rightly skips the rest then, and a cancelled task never reaches its ``await``.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, cast

import msgspec

from participant.agents.replay.history import LIMIT
from participant.agents.steps.rules import StepCall, TurnSteps
from participant.effects.entries import plain_name
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.epochs.journal import CANCEL

if TYPE_CHECKING:
    from participant.agents.context import Context  # noqa: TC004 - `Unawaited` is never decoded
    from participant.agents.steps.rules import Call  # noqa: TC004 - likewise
    from participant.runtime.execution.replay.sequencer import Sequencer


class Unawaited(msgspec.Struct):
    """An operation that has not been awaited yet. The two counts are those at its creation."""

    context: Context
    coroutine: Any
    operation: Call | str
    events_seen: int
    interruptions: int

    def report(self, calls: TurnSteps) -> None:
        """Fail the turn, now that it is too late to await it."""
        context = self.context
        if inspect.getcoroutinestate(self.coroutine) != inspect.CORO_CREATED or self._was_interrupted(calls):
            return
        kind = context.self_id.partition("/")[0]
        subject = "workflow" if context.is_workflow else "kind"
        mistake = (
            f"{subject} {kind}: {describe_operation(self.operation)} was never awaited, so it has not run. "
            "Add `await`. In a plain function, such as a tool, use `ctx.blocking` instead"
        )
        if context.waives(checks.DROPPED_STEP, mistake):
            return
        warn_once(mistake)
        calls.never_awaited = calls.never_awaited or context.fail_turn(checks.DROPPED_STEP.describe(mistake))
        # An enclosing step must fail too, or a retry would get past the mistake with its recorded result.
        calls.broken = calls.broken or calls.never_awaited

    def _was_interrupted(self, calls: TurnSteps) -> bool:
        run = self.context.run
        if run is None:
            return False
        is_stopped = run.sequencer.closed or run.ended_uncommitted
        if is_stopped or calls.interruptions > self.interruptions:
            return True
        history = run.sequencer.history
        events = () if history is None else history.events[self.events_seen : history.at]
        return any(event.of[0] in {LIMIT, CANCEL} for event in events)

    def report_at_commit(self, calls: TurnSteps) -> None:
        """Like `report`, for an operation that something still refers to."""
        run = self.context.run
        tasks = () if run is None else cast("Sequencer", run.sequencer).children.lanes.values()
        # It may belong to a task whose cancellation has not arrived yet.
        if not any(task.cancelling() and not task.done() for task in tasks):
            self.report(calls)


def describe_operation(operation: Call | str) -> str:
    """Show an operation as the program has written it."""
    if isinstance(operation, str):
        return operation
    return f"ctx.step({plain_name(operation.name)}, ...)" if isinstance(operation, StepCall) else "ctx.ask(...)"
