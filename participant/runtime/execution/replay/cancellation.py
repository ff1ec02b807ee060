"""Cancels one run of a turn. The cancellation is a replay event, so a later run is cancelled at the same point.

A turn can be cancelled while it is not running: it is parked, awaits a retry, or was lost in a crash. It is then
replayed up to where it stopped, so that its handler can clean up. Until the handler receives the cancellation, every
call without a recorded outcome is blocked. After that, only the child tasks and threads that have not received it are
blocked (`participant.runtime.execution.replay.children`).

Blocking an unfinished step also hides its nested steps, but an adapter's cleanup must know about a sub-agent's payment.
So a step with `StepSpec.catches_up` is replayed too, if it is safe to call again.
This also applies to a finished step if the handler received the cancellation instead of its outcome.

A rollback also erases the turn's requests, although their receivers may have paid, or be halfway through a refund. Only
the request can start that turn again. So the requests are sent again before the handler is cancelled, each followed by
its cancellation. A step that made such a request is replayed for this purpose.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, TypeGuard

from participant.agents.hosting.cancelling import CANCELLATION, later_turns
from participant.agents.steps.rules import (
    StepCall,
)
from participant.agents.steps.spec import spec_of
from participant.effects.entries import Kind
from participant.runtime.execution.replay.sequencer import Sequencer, Wait
from protocol.calls import CALL

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.agents.steps.rules import Call
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from protocol.epochs.journal import Position

_COMMIT: Final[Position] = ("commit", "", 0, b"")
"""Stands for a commit among the positions that a replay has yet to reach."""


class Cancellation(Wait):
    """A cancellation, queued for delivery like the outcome of a call.

    Args:
        sequencer: Delivers it to the handler.
        interrupt: Raises `asyncio.CancelledError` in the handler.
        seen: The handler already received it before the commit that started this turn.
    """

    __slots__ = ("_calls_at_delivery", "_interrupt", "_sequencer", "came_late", "seen", "was_seen")

    def __init__(self, sequencer: Sequencer, interrupt: Callable[[], None], *, seen: bool) -> None:
        super().__init__(CANCELLATION)
        self._sequencer = sequencer
        self._interrupt = interrupt
        self._calls_at_delivery = 0
        self.seen = seen
        self.came_late = sequencer.calls_started > 0
        """Whether the run had already started calls, so that not all of them were blocked."""
        self.was_seen = seen
        """Whether an earlier run received the cancellation, and may have started its cleanup."""
        self.deliver = self._deliver
        if not seen:
            sequencer.ready(self)

    @property
    def is_cleaning_up(self) -> bool:
        """Whether the handler has started a step, a question or a call since it received the cancellation."""
        return self.seen and self._sequencer.calls_started > self._calls_at_delivery

    def is_known_to(self, task: object) -> bool:
        """Whether this task has received the cancellation."""
        return self.seen and not self._sequencer.children.is_unaware(task)

    def is_unaware(self, wait: Wait) -> bool:
        """Whether the code making this call is still running as if the turn were not cancelled."""
        return not wait.released and not self.is_known_to(wait.task)

    def _deliver(self) -> None:
        sequencer = self._sequencer
        if sequencer.closed:
            return
        self.seen = sequencer.cancelled = True
        self._calls_at_delivery = sequencer.calls_started
        self._interrupt()


class RunCancelling:
    """Decides when one run receives its turn's cancellation, and which calls are blocked by it."""

    def __init__(self, run: HandlerRun, context: Context) -> None:
        self._run = run
        self._context = context
        self._host = context.host
        self.event: Cancellation | None = None
        """The requested cancellation, if any. Only the handler's run has one, not the runs of its steps."""
        self._has_later_turns: bool | None = None

    def request(self, *, seen: bool = False) -> None:
        """Queue the turn's cancellation. The handler receives it once replay has caught up."""
        caller = self._host.caller
        if self.event is None and caller is not None:
            self.event = Cancellation(self._run.sequencer, self.interrupt, seen=seen)
            self._run.sequencer.may_commit = self._may_commit
            self._run.sequencer.unseen = self._unseen
            self._run.sequencer.steps_are_behind = self._steps_are_behind
            if not seen:
                self._run.store.load()

    def interrupt(self) -> None:
        """Deliver the cancellation, and cancel the questions of all child tasks, which will never be answered."""
        assert self._host.caller is not None, "turns have a scheduler"
        self._host.caller.interrupt(self._context)
        self._run.sequencer.children.cancelled()
        for run, operation in list(self._run.open_calls()):
            if isinstance(operation.call, StepCall):
                operation.call.predates_cancellation = True
            is_question = operation.call is not None and operation.call.kind is Kind.QUESTION
            if is_question and operation.task is not None and run.cancelling.is_unaware(operation):
                operation.task.cancel()
        # The cancellation needs several loop iterations to reach step functions, which must start nothing meanwhile.
        runs = [*self._run.step_runs]
        for inner in runs:
            inner.sequencer.children.cancelled(*filter(None, [inner.handler]))
            runs += inner.step_runs

    def _unseen(self) -> set[Position]:
        """Return the recorded positions that replay must reach before the cancellation is delivered."""
        history = self._run.history
        unreached = (
            record
            for record in self._run.records.matcher.unmatched.values()
            if record.traits.failed_attempts == history.failures
        )
        unseen = {record.position for record in unreached if record.position in self._run.records.step_ids}
        if self._run.records.earlier.ended:
            unseen |= self._run.records.earlier.ended.difference(event.of for event in history.events[: history.at])
        return unseen | {_COMMIT} if self._continued_after_commit() else unseen

    def _continued_after_commit(self) -> bool:
        """Whether an earlier run committed this turn and continued, possibly with its cleanup, before a rollback."""
        turn = self._host.turn
        ledger = self._run.store.ledger
        if CANCELLATION in self._run.history.ahead or ledger is None or turn is None or self._run.cancelled:
            return False
        if self._has_later_turns is None:
            later = (ledger.earlier(self._host, turn_id) for turn_id in later_turns(self._host, turn.envelope))
            self._has_later_turns = any(later)
        return self._has_later_turns

    def _may_commit(self) -> bool:
        if any(
            event.of == CANCELLATION and event.begun <= self._run.sequencer.calls_started
            for event in self._run.history.batch()
        ):
            return False  # originally cancelled here, so the unreached steps belong to its cleanup
        # A run that is behind has restarted the handler and is still replaying.
        return self._run.records.is_behind() or self._continued_after_commit()

    def is_unaware(self, operation: Operation) -> bool:
        """Whether the turn is cancelled, and the code that makes this call does not know that."""
        if self.event is None and not self._context.within:
            return False
        if self._catches_up(operation.call):
            return False
        if self.event is not None:
            return self.event.is_unaware(operation)
        enclosing = self._enclosing()
        if enclosing is not None and (not self._context.cancelled or enclosing[0].cancelling.is_unaware(enclosing[1])):
            return True
        return (
            self._context.cancelled
            and self._run.sequencer.children.is_unaware(operation.task)
            and not self._is_released()
        )

    def _is_released(self) -> bool:
        """Whether the step of this run may proceed, because the cancelled handler waits for it."""
        enclosing = self._enclosing()
        if enclosing is None:
            return False
        outer, operation = enclosing
        return operation.released or outer.cancelling._is_released()  # noqa: SLF001 - same class

    def _stands_for_handler(self, call: Call | None) -> TypeGuard[StepCall]:
        """Whether a cancellation is pending, and this step's function must be replayed like a handler before it."""
        cancellation = self._run.top.cancelling.event
        if cancellation is None or cancellation.seen or not isinstance(call, StepCall):
            return False
        return spec_of(call.function).catches_up or call.position_id in self._run.nested.undone_callers

    def _catches_up(self, call: Call | None) -> bool:
        """Whether a step is called again before a pending cancellation, to replay the results of its nested steps."""
        if not self._stands_for_handler(call) or call.position_id not in self._run.nested.parent_ids:
            return False
        if call.idempotent or call.has_steps:
            return True
        return (
            call.with_steps is not None
            and call.with_steps.again(self._run.nested.begun_inside(call.position_id)) is True
        )

    def is_cancelled_in(self, operation: Operation) -> bool:
        """Whether a finished step must be replayed, because the history has the cancellation instead of its outcome."""
        return (
            CANCELLATION in self._run.history.ahead
            and operation.position not in self._run.history.ahead
            and self._catches_up(operation.call)
        )

    def _steps_are_behind(self) -> bool:
        """Whether the cancellation must wait for a request to be sent again, or for a step to replay nested steps."""
        for outer, operation in self._run.open_calls():
            if outer.records.exist and self._is_being_sent(operation):
                self._run.sequencer.reset_stuck_timer()  # it waits only for the effect ledger
                return True
            if self._catches_up(operation.call):
                run = next((inner for inner in outer.step_runs if inner.step is operation.call), None)
                if run is None or run.sequencer.history is None or not run.sequencer.is_idle():
                    return True
                if run.sequencer.unmatched:  # the nested run's own timeout applies
                    self._run.sequencer.reset_stuck_timer()
                    return True
                requests = {(CALL, "", 0, request_id) for request_id in run.history.requests}
                if run.context.within in run.nested.undone_callers and not requests <= run.records.waits_reached:
                    return True
                is_past_records = run.sequencer.calls_started > len(run.records.matcher.earlier)
                if not is_past_records and (run.records.matcher.unmatched or run.cancelling._unseen() - {_COMMIT}):  # noqa: SLF001 - same class
                    return True
        return False

    def _is_being_sent(self, operation: Operation) -> bool:
        request = operation.request
        if request is None or operation.parks:
            return False
        return (CALL, request.type, 0, request.id) not in self._host.journals.get(self._context.turn_id, ())

    def _enclosing(self) -> tuple[HandlerRun, Operation] | None:
        """In a step's run within a cancelled turn, return the enclosing run and its operation for that step."""
        if self._run.step is None or not (self._context.cancelled or self._stands_for_handler(self._run.step)):
            return None
        outer = self._run.outer
        return next(
            ((outer, operation) for run, operation in outer.open_calls() if operation.call is self._run.step), None
        )

    def holds(self, operation: Operation) -> bool:
        """Whether a cancellation blocks this call."""
        if not self.is_unaware(operation) or self._run.matching.has_ended(operation):
            return False
        # After a rollback an agent call is repeated, because finished steps may depend on its reply.
        return (
            operation.call is not None
            or self._context.cancelled
            or CANCELLATION in self._run.history.ahead
            or not self._run.sequencer.unseen()
        )

    def outruns_cancellation(self, operation: Operation) -> bool:
        """Whether this new nested step would start between the request for a cancellation and its delivery."""
        cancellation = self._run.top.cancelling.event
        if cancellation is None or cancellation.seen or not self._context.within:
            return False
        return not (
            self.holds(operation) or self._run.matching.has_ended(operation) or self._catches_up(operation.call)
        )

    async def hold(self, operation: Operation) -> None:
        """Wait until the call is cancelled, or until the handler cannot continue without it."""
        if (enclosing := self._enclosing()) is not None:
            await enclosing[0].cancelling.hold(enclosing[1])
            return
        future: asyncio.Future[None] = self._run.sequencer.loop.create_future()
        self._run.calls.futures.append(future)
        self._run.sequencer.held[future] = operation
        operation.parks = True
        self._run.sequencer.changed()
        try:
            await future
        finally:
            self._run.sequencer.held.pop(future, None)
        operation.parks = False

    def later_attempt_got_further(self) -> bool:
        """Whether a later attempt got further than this one, before a rollback undid both."""
        history = self._run.sequencer.history
        if history is None or self._run.cancelled:
            return False
        return CANCELLATION in history.ahead or (
            history.failures >= self._context.attempt and bool(self._run.sequencer.unseen())
        )

    def cancel_earlier(self) -> bool:
        """Make the next run receive the cancellation at this run's last wait. Return False if that is not possible."""
        history = self._run.sequencer.history
        if history is None or not history.at or CANCELLATION in history.ahead or self._run.calls.parking is not None:
            return False
        history.replace_last(CANCELLATION)
        return True
