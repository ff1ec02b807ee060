"""Keeps a workflow from ending while its hand-written compensation is lost.

A step that nobody awaits is not tried again, or a cancelled trip would book its flight after the refund. But a saga
that is written with ``try`` and ``except`` needs the opposite for its refund.

Rules:
    1. A side effect counts as a *compensation* if it starts while an exception is being handled, or in a task that was
       started then. A fallback looks the same, so only an operator may finish it after a cancellation.
    2. It stops counting when it ends, when a timeout gives it up, or when the workflow starts it again.
    3. If a cancellation or a rejection gives it up while another side effect stands, the workflow is a dead letter.
    4. In the retry of that dead letter, the cancellation waits for the compensations, unless a cleanup has begun.

`participant.runtime.execution.sagas` has the durable form, and needs none of this.
"""

from __future__ import annotations

import asyncio
import sys
from functools import partial
from typing import TYPE_CHECKING, Final

from participant.agents.failures.policies import ENDLESS, Unhandled
from participant.agents.replay.history import LIMIT
from participant.agents.replay.lanes import HANDLED_AT_START
from participant.agents.steps.rules import StepCall
from participant.agents.steps.side_effects import describe_effects
from participant.agents.steps.write_offs import standing_effects
from participant.runtime.execution.steps.given_up import CANCEL_ITERATIONS
from protocol import checks
from protocol.calls import CALL, decode_note
from protocol.epochs.journal import REPLY, SEND, Position

if TYPE_CHECKING:
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.replay.state import RunState

_WAS_LOST: Final = b"cleancut compensation given up"


class Compensations:
    """The unfinished compensations of one run of a workflow, with those inside its steps.

    `outer_exception` is set if the event loop itself runs in an ``except`` block.
    """

    def __init__(self, run: HandlerRun, outer_exception: BaseException | None) -> None:
        self._run = run
        self._outer_exception = outer_exception
        self._open: dict[Operation, str] = {}
        """With their names."""
        self._interrupted: set[Operation] = set()
        run.finishes_compensations = _WAS_LOST in run.history.reads

    def watch(self, run: RunState, operation: Operation, name: str, work: Work) -> Work:
        """Return the work of a side effect that `run` starts, wrapped if it is a compensation."""
        for earlier in [earlier for earlier in self._open if _repeats(operation, earlier)]:
            if earlier in self._interrupted or self._run.cancelled:
                del self._open[earlier]
        handled = sys.exception()
        if handled is None or handled is self._outer_exception:
            handled = HANDLED_AT_START.get()
        is_of_saga = isinstance(operation.call, StepCall) and operation.call.retry is ENDLESS
        if handled is None or handled is self._outer_exception or is_of_saga:
            return work
        operation.is_compensation = True
        if self._run.finishes_compensations:
            self._open[operation] = name  # the pending cancellation may come before its work has begun
        return partial(self._perform, run, operation, name, work)

    async def _perform(self, run: RunState, operation: Operation, name: str, work: Work) -> object:
        self._open[operation] = name
        try:
            result = await work()
        except asyncio.CancelledError:
            if _has_just_timed_out(run):
                self._open.pop(operation, None)
            else:
                self._interrupted.add(operation)
            raise
        except Exception:
            # A pending cancellation takes the place of the error, so the function cannot try again.
            if self._run.cancelling.is_deferred:
                self._interrupted.add(operation)
            else:
                self._open.pop(operation, None)
            raise
        self._open.pop(operation, None)
        return result

    async def refuse_lost(self) -> None:
        """Raise if the rejection or cancellation of the workflow has given up a compensation that is still needed."""
        if not self._open:
            return
        for _ in range(CANCEL_ITERATIONS):
            await asyncio.sleep(0)
        run = self._run
        context = run.context
        lost = {_position(operation): name for operation, name in self._open.items() if self._is_lost(operation)}
        effects = {position: effect for position, effect in standing_effects(context).items() if position not in lost}
        has_sent = any(kind in {SEND, REPLY} for kind, *_ in run.records.journal)
        if not (lost and (effects or has_sent)):
            return
        has_cancelled_callee = any(position[0] == CALL and position in run.records.journal for position in lost)
        can_finish = run.cancelling.can_be_postponed and not has_cancelled_callee
        if can_finish:
            remedy = f"To finish that, run `cleancut dead-letters retry --agent {context.self_id}`"
        else:
            remedy = "Drop this dead letter, and then do that by hand"
        mistake = (
            f"workflow {context.self_id} has {describe_effects(effects) if effects else 'sent a message'}, and its "
            f"{'cancellation' if run.cancelled else 'rejection'} has given up {', '.join(lost.values())}, which began "
            f"while an error was being handled. {remedy}. ctx.saga() finishes its compensations by itself"
        )
        if context.waives(checks.ABANDONED_COMPENSATION, mistake):
            return
        if can_finish:
            run.history.record_read(_WAS_LOST, b"")
            run.cancelling.postpone()
        raise Unhandled(checks.ABANDONED_COMPENSATION.describe(mistake))

    def _is_lost(self, operation: Operation) -> bool:
        """Whether it has not ended with a result since it was given up."""
        if operation.request is not None:
            entry = self._run.records.journal.get(_position(operation))
            if entry is None:
                return True
            note = decode_note(entry.result)
            return not (note.read or (note.answer is not None and note.answer.value))
        task = None if operation.step is None else operation.step.task
        return task is None or not task.done() or task.cancelled() or task.exception() is not None


def _position(operation: Operation) -> Position:
    if operation.request is not None:
        return CALL, operation.request.type, 0, operation.request.id
    assert operation.call is not None, "it is a step or a call"
    return operation.call.position


def _has_just_timed_out(run: RunState) -> bool:
    history = run.sequencer.history
    if history is None or run.is_closed:
        return False
    return history.at > 0 and history.events[history.at - 1].of[0] == LIMIT


def _repeats(operation: Operation, earlier: Operation) -> bool:
    if operation.request is not None and earlier.request is not None:
        return (operation.request.target, operation.request.body) == (earlier.request.target, earlier.request.body)
    call, old = operation.call, earlier.call
    if call is None or old is None or call.identity is None or old.identity is None:
        return False
    arguments = call.identity.arguments.digests
    return call.name == old.name and any(digest in arguments for digest in old.identity.arguments.digests)
