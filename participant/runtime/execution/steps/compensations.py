"""Reports a hand-written compensation that is lost because its turn is cancelled or rejected.

A step that nobody awaits is not tried again, or a cancelled trip would book its flight after the refund. But a saga
that is written with ``try`` and ``except`` needs the opposite for its refund.

Rules:
    1. A step that is not ``repeatable`` counts as a *compensation* if it starts while an exception is being handled,
       or in a task that was started then. A fallback looks the same.
    2. It stops counting when it ends, when a timeout gives it up, or when the turn starts it again.
    3. If a cancellation or a rejection gives it up, that raises an alert.

Nothing is stored. `participant.runtime.execution.sagas` has the durable form, and needs none of this.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import TYPE_CHECKING

from participant.agents.replay.history import LIMIT
from participant.effects.entries import plain_name
from protocol import checks

if TYPE_CHECKING:
    from participant.agents.steps.rules import StepCall
    from participant.effects.ledger import Known
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.state import RunState
    from participant.runtime.execution.steps.running import RunningStep

log = logging.getLogger("cleancut.participant.steps")


class Compensation:
    """One step that counts as a compensation."""

    def __init__(self, call: StepCall) -> None:
        self.call = call
        self.step: RunningStep | None = None
        """None until it has started in this process. A pending cancellation keeps it from starting."""
        self.is_interrupted = False


class Compensations:
    """The unfinished compensations of one run of a handler, with those inside its steps."""

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._open: dict[Compensation, None] = {}

    async def run(self, compensation: Compensation, run: RunState, work: Work) -> object:
        """Do the work of a step. `run` is the one that has started it."""
        self._open[compensation] = None
        try:
            return await work()
        except asyncio.CancelledError:
            compensation.is_interrupted = not _has_just_timed_out(run)
            raise
        finally:
            if not compensation.is_interrupted:
                self._open.pop(compensation, None)

    def step_starts(self, call: StepCall) -> None:
        """Give up the compensations that this step repeats. Each has its own token, so both would take effect."""
        for compensation in list(self._open):
            if (compensation.is_interrupted or self._run.is_cut_short) and _repeats(call, compensation.call):
                del self._open[compensation]

    def turn_ended(self) -> None:
        """Report each compensation that the cancellation or the rejection has lost, as soon as that is certain."""
        for compensation in self._open if self._run.is_cut_short else ():
            step = compensation.step
            if step is not None and (step.task.done() or step.calling):
                step.task.add_done_callback(partial(self._report_if_failed, compensation.call))
            else:
                self._report(compensation.call)

    def _report_if_failed(self, call: StepCall, task: asyncio.Task[Known]) -> None:
        if task.cancelled() or task.exception() is not None:
            self._report(call)

    def _report(self, call: StepCall) -> None:
        context = self._run.context
        mistake = (
            f"step {plain_name(call.name)} of {context.self_id} began while an error was being handled, and had not "
            "finished when its turn was cancelled or rejected. It is not tried again. If it is a compensation, do its "
            "work by hand, and use ctx.saga(), which finishes its compensations"
        )
        log.warning("%s", checks.ABANDONED_COMPENSATION.describe(mistake))
        context.host.state.mistakes.alert(checks.ABANDONED_COMPENSATION, context.self_id, mistake)


def _has_just_timed_out(run: RunState) -> bool:
    history = run.sequencer.history
    if history is None or run.is_closed:
        return False
    return history.at > 0 and history.events[history.at - 1].of[0] == LIMIT


def _repeats(call: StepCall, earlier: StepCall) -> bool:
    assert call.identity is not None, "a step is identified before it starts"
    assert earlier.identity is not None, "as above"
    arguments = call.identity.arguments.digests
    return call.name == earlier.name and any(digest in arguments for digest in earlier.identity.arguments.digests)
