"""Cancels one run of a turn. The cancellation is a replay event, so a later run is cancelled at the same point.

A turn can be cancelled while it is not running: it is parked, awaits a retry, or was lost in a crash. It is then
replayed up to where it stopped, so that its handler can clean up. Until the handler receives the cancellation, every
call without a recorded outcome is blocked. After that, only the child tasks and threads that have not received it are
blocked (`participant.runtime.execution.replay.children`).

A cancellation does not interrupt a running side effect, or the turn would be dropped with it standing
(`participant.agents.endings.dropped_turns`). A step's attempt ends, and a callee is cancelled and answers. The handler
gets the result, and is cancelled at its next wait. If it returns or commits first, that turn stands. An attempt that
fails is not repeated. Nothing waits inside a saga, which compensates.

A chat commits when it is cancelled, so it waits only for a tool or a node that has had a side effect in a step of its
own. That code may book the effect by calling an agent, so it may make calls until one has changed something. It starts
nothing else, or a cancelled batch would pay all its invoices.

Blocking an unfinished step also hides its nested steps, but an adapter's cleanup must know about a sub-agent's payment.
So a step with `StepSpec.catches_up` is replayed too, if it is safe to call again.
This also applies to a finished step if the handler received the cancellation instead of its outcome.

A deploy may have put a new ``repeatable`` step before a payment. That step is not blocked, and its
error is a failed attempt. Otherwise the cleanup would not see the payment.

A rollback also erases the turn's requests, although their receivers may have paid, or be halfway through a refund. Only
the request can start that turn again. So the requests are sent again before the handler is cancelled, each followed by
its cancellation. A step that made such a request is replayed for this purpose. A request that a saga needs is not
cancelled (`participant.runtime.execution.sagas.repeated_calls`).
"""

# ruff: noqa: SLF001 - the instances of nested runs form a tree, and consult each other

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, TypeGuard, cast

from participant.agents.endings.dropped_turns import is_cancelled_by_undo, note_cleanup
from participant.agents.mailbox.cancelling import CANCELLATION, later_turns
from participant.agents.replay.ends import parking_of
from participant.agents.replay.events import NestedRuns
from participant.agents.steps.rules import (
    StepCall,
)
from participant.agents.steps.side_effects import side_effects
from participant.agents.steps.spec import spec_of
from participant.agents.steps.unsettled import own_effects_in
from participant.effects.entries import Kind, took_effect
from participant.runtime.execution.replay.sequencer import Sequencer, Waiter
from protocol.calls import CALL

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterator

    from participant.agents.replay.unreached import Unreached
    from participant.agents.steps.rules import Call
    from participant.runtime.execution.replay.history_store import HistoryStore
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.renames import Renames
    from participant.runtime.execution.replay.state import RunState

_TOOL_WAIT_NS: Final = 300_000_000_000
"""A tool that hangs must not block its conversation for ever."""


class Cancellation(Waiter):
    """A cancellation, queued for delivery like the outcome of a call.

    Args:
        sequencer: Delivers it to the handler.
        interrupt: Raises `asyncio.CancelledError` in the handler.
        seen: The handler already received it before the commit that started this turn.
    """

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

    @property
    def is_cleaning_up(self) -> bool:
        """Whether the handler has started a step, a question or a call since it received the cancellation."""
        return self.seen and self._sequencer.calls_started > self._calls_at_delivery

    def is_known_to(self, task: object) -> bool:
        """Whether this task has received the cancellation."""
        return self.seen and not self._sequencer.children.is_unaware(task)

    def is_unaware(self, wait: Waiter) -> bool:
        """Whether the code making this call is still running as if the turn were not cancelled."""
        return not wait.released and not self.is_known_to(wait.task)

    def _deliver(self) -> None:
        sequencer = self._sequencer
        if sequencer.closed:
            return
        self.seen = True
        sequencer.note_cancelled()
        self._calls_at_delivery = sequencer.calls_started
        self._interrupt()


class RunCancelling:
    """Decides which calls of one run a cancellation blocks. The replay machine decides when it is delivered.

    This part is not in the machine, because it follows asyncio's tasks and threads through a tree of runs.
    """

    def __init__(
        self,
        state: RunState,
        unreached: Unreached,
        records: RunRecords,
        store: HistoryStore,
        renames: Renames,
        outer: RunCancelling | None,
        inner: Callable[[], list[RunCancelling]],
    ) -> None:
        self._state = state
        self._unreached = unreached
        self._records = records
        self._store = store
        self._renames = renames
        self._outer = outer
        self._inner = inner
        """Returns the instances of the runs of unfinished steps."""
        self._top: RunCancelling = self if outer is None else outer._top
        self._context = state.context
        self._host = state.context.host
        self.event: Cancellation | None = None
        """The requested cancellation, if any. Only the handler's run has one, not the runs of its steps."""
        self._has_later_turns: bool | None = None
        self._on_request: list[Callable[[], None]] = []
        self._cancelled_requests: set[bytes] = set()
        self._has_deadline = False
        self._is_overdue = False
        self.half_done: list[str] = []
        """The steps of a chat that the cancellation has stopped after a side effect of their own."""
        self.must_book = False
        """In the run of a chat's tool: it has had a side effect, and none of its calls has changed anything since."""

    @property
    def is_requested(self) -> bool:
        """Whether the turn is being cancelled. Its handler may not know that yet."""
        return self._top.event is not None

    @property
    def is_delivered(self) -> bool:
        """Whether the handler of this run has received a cancellation."""
        return self.event is not None and self.event.seen

    @property
    def precedes_cleanup(self) -> bool:
        """Whether this is the handler's run, and no run of the turn has received a cancellation."""
        return self._outer is None and (self.event is None or not (self.event.seen or self.event.was_seen))

    @property
    def awaits_script(self) -> bool:
        """Whether the cancellation waits for edited code to reach its lines, which its cleanup must know."""
        return self.event is not None and not self.event.seen and self._state.sequencer.is_catching_up

    def _open_calls(self) -> Iterator[tuple[RunCancelling, Operation]]:
        """Yield the calls in progress, including nested ones, each with the instance of its run."""
        for operation in self._state.sequencer.calls.values():
            if operation.task:
                yield self, cast("Operation", operation)
        for inner in self._inner():
            yield from inner._open_calls()

    def request(self, *, seen: bool = False) -> None:
        """Queue the turn's cancellation. The handler receives it once replay has caught up."""
        caller = self._host.caller
        if self.event is not None or caller is None:
            return
        sequencer = self._state.sequencer
        self.event = Cancellation(sequencer, self.interrupt, seen=seen)
        for callback in self._on_request:
            sequencer.loop.call_soon(callback)  # this may run inside the state machine, where nothing can be sent
        if not seen:
            sequencer.request_cancellation(self.event, self)
            self._store.load()

    def when_requested(self, callback: Callable[[], None]) -> None:
        """Call this once the turn is being cancelled, or now if it is."""
        if self.is_requested:
            callback()
        else:
            self._top._on_request.append(callback)

    def interrupt(self) -> None:
        """Deliver the cancellation, and cancel the questions of all child tasks, which will never be answered."""
        assert self._host.caller is not None, "turns have a scheduler"
        if self._context.is_conversation:
            self.half_done = [*self._half_done_steps()]
        note_cleanup(self._context)
        self._host.caller.interrupt(self._context)
        self._state.sequencer.children.cancelled()
        for owner, operation in list(self._open_calls()):
            if isinstance(operation.call, StepCall):
                operation.call.predates_cancellation = True
            is_question = operation.call is not None and operation.call.kind is Kind.QUESTION
            if is_question and operation.task is not None and owner.is_unaware(operation):
                operation.task.cancel()
        # The cancellation needs several loop iterations to reach step functions, which must start nothing meanwhile.
        runs = [*self._state.step_runs]
        for inner in runs:
            inner.sequencer.children.cancelled(*filter(None, [inner.handler]))
            runs += inner.step_runs

    # --- running side effects -----------------------------------------------------------------------------------------

    @property
    def is_deferred(self) -> bool:
        """Whether the turn's cancellation is pending, and waits for the running side effects."""
        top = self._top
        if top.event is None or top.event.seen or not top.waits_for_effects():
            return False
        history = top._state.sequencer.history
        return history is not None and CANCELLATION not in history.ahead

    def waits_for_effects(self) -> bool:
        """Whether a cancellation lets the running side effects end first."""
        if self._state.end_stands:
            return True
        sagas = self._state.sagas
        is_in_saga = sagas is not None and sagas.open
        if is_in_saga or self._state.may_overtake:
            return False
        if self._context.is_conversation and (self._is_overdue or not self._has_acting_tool()):
            return False
        # An undo would revert whatever the handler books, and remembers the step itself.
        turn = self._context.host.turn
        return turn is None or not is_cancelled_by_undo(turn)

    def _has_acting_tool(self) -> bool:
        """Whether an open step has had a side effect of its own, or has one under way."""
        calls = self._own_calls()
        if any(operation.has_own_effect for operation in calls):
            return True
        if self._outer is not None and any(_is_own_effect(call) and self._acts(call) for call in calls):
            return True
        return any(inner._has_acting_tool() for inner in self._inner())

    def _half_done_steps(self) -> Iterator[str]:
        """Any other step that is stopped keeps its claim, and so is in doubt by itself."""
        for operation in self._own_calls():
            tool = operation.call
            if isinstance(tool, StepCall) and not tool.repeatable and spec_of(tool.function).is_tool:
                # Its claim looks like that of an interrupted search, which the chat may call again.
                earlier = own_effects_in(tool.position_id, self._records.nested.entries)
                if tool.has_own_effect or any(map(took_effect, earlier)):
                    yield tool.name
        for inner in self._inner():
            step = inner._state.step
            begun = (call for call in inner._own_calls() if call.step or inner._records.reached_before(call))
            if step is not None and step.repeatable and (step.has_own_effect or any(map(_is_own_effect, begun))):
                yield step.name
            yield from inner._half_done_steps()

    def nested_call_ended(self, operation: Operation, error: Exception | None) -> None:
        """In a step's run, note that a call has its outcome."""
        step = self._state.step
        if step is not None and error is None and _is_own_effect(operation) and self._top._context.is_conversation:
            step.has_own_effect = self.must_book = True
        self.review()

    def _may_book(self, operation: Operation) -> bool:
        """Whether this call may book a tool's side effect, so that a pending cancellation leaves it alone."""
        return self.must_book and operation.request is not None and not self._context.cancelled

    def _stop_waiting(self) -> None:
        self._is_overdue = True
        self.review()

    def has_acted(self) -> bool:
        """Whether the turn has side effects that its state must show."""
        state = self._state
        return state.has_rejected or state.end_stands or bool(side_effects(self._host, self._context.turn_id))

    def stands(self) -> bool:
        """Whether the turn commits if its handler returns without having received the cancellation."""
        return self.waits_for_effects() and (self._state.follows_booking or self.has_acted())

    def is_acting(self) -> bool:
        """Whether a side effect is running, or the handler is on its way from one to its next wait or its end."""
        state = self._state
        if state.has_returned and self.stands():
            return True
        if state.commits_preparing and (self.has_acted() or self.continued_after_commit()):
            return True
        if state.is_blocking and not state.sequencer.calls and self.has_acted():
            return True  # its thread has no wait but its calls
        return bool(state.compensations_being_placed) or any(map(self._acts, self._own_calls()))

    def _own_calls(self) -> list[Operation]:
        return cast("list[Operation]", [*self._state.sequencer.calls.values()])

    def _acts(self, operation: Operation) -> bool:
        """Whether a call is a side effect that is running, or a step that is busy with one."""
        if operation.task is None:
            return False
        inner = next((inner for inner in self._inner() if inner._state.step is operation.call), None)
        if inner is not None and (nested := inner._own_calls()):
            return any(inner._acts(call) or call.has_acted for call in nested)
        if operation.parks:
            return False
        if operation.is_compensation and self._top._state.finishes_compensations:
            return True
        if (step := operation.step) is not None:
            return not step.pausing
        return operation.awaits_callee or operation.has_own_effect or self._may_book(operation)

    @contextmanager
    def preparing_commit(self) -> Iterator[None]:
        """Mark the waits before a commit. If it books a side effect, they are no point at which to be cancelled."""
        self._state.commits_preparing += 1
        try:
            yield
        finally:
            self._state.commits_preparing -= 1
            self.review()

    @contextmanager
    def placing(self, operation: Operation) -> Iterator[None]:
        """Mark the search for a step's record. A compensation that an operator has retried is not cancelled there."""
        count = int(operation.is_compensation and self._top._state.finishes_compensations)
        self._top._state.compensations_being_placed += count
        try:
            yield
        finally:
            self._top._state.compensations_being_placed -= count
            if count:
                self.review()

    def review(self) -> None:
        """Have the machine ask again whether a side effect is running. Call this when one may have stopped."""
        if self._top.event is not None:
            self._top._state.sequencer.changed()

    def cancel_callees(self) -> None:
        """Pass the cancellation on to each agent that the turn awaits, once."""
        assert self._host.caller is not None, "turns have a scheduler"
        finishing = self._state.finishes_compensations
        awaited = (call for owner, call in self._open_calls() if call.awaits_callee and not owner._may_book(call))
        requests = (call.request for call in awaited if not (finishing and call.is_compensation))
        new = [request for request in requests if request is not None and request.id not in self._cancelled_requests]
        self._cancelled_requests.update(request.id for request in new)
        self._host.caller.cancel_requests(self._context, [(CALL, request.type, 0, request.id) for request in new])
        if self._context.is_conversation and not self._has_deadline:
            self._has_deadline = True
            self._host.caller.later(_TOOL_WAIT_NS, self._stop_waiting)

    # --- calls that are blocked ---------------------------------------------------------------------------------------

    def _is_ahead_of_replay(self) -> bool:
        """Whether this run's cancellation has to wait for more of the replay."""
        return self.event is not None and (self.continued_after_commit() or self._unreached.precede_cancellation())

    def continued_after_commit(self) -> bool:
        """Whether an earlier run committed this turn and continued, possibly with its cleanup, before a rollback."""
        turn = self._host.turn
        ledger = self._store.ledger
        was_cancelled_here = CANCELLATION in self._records.history.ahead or self.is_delivered
        if was_cancelled_here or ledger is None or turn is None:
            return False
        if self._has_later_turns is None:
            later = (ledger.earlier(self._host, turn_id) for turn_id in later_turns(self._host, turn.envelope))
            self._has_later_turns = any(later)
        return self._has_later_turns

    def is_unaware(self, operation: Operation) -> bool:
        """Whether the turn is cancelled, and the code that makes this call does not know that."""
        if self.event is None and not self._context.within:
            return False
        if self.catches_up(operation.call) or self._may_book(operation):
            return False
        if self.awaits_script and operation.call is not None and operation.call.repeatable:
            return False
        if self.is_deferred and self._may_finish(operation):
            return False
        if self.event is not None:
            return self.event.is_unaware(operation)
        enclosing = self._enclosing()
        if enclosing is not None and (not self._context.cancelled or enclosing[0].is_unaware(enclosing[1])):
            return True
        return (
            self._context.cancelled
            and self._state.sequencer.children.is_unaware(operation.task)
            and not self._is_released()
        )

    def _may_finish(self, operation: Operation) -> bool:
        """Whether a step still runs from an earlier run, or an operator has retried this compensation."""
        if operation.is_compensation and self._top._state.finishes_compensations:
            return True
        step = operation.step
        return step is not None and step.calling

    def _is_released(self) -> bool:
        """Whether the step of this run may proceed, because the cancelled handler waits for it."""
        enclosing = self._enclosing()
        if enclosing is None:
            return False
        outer, operation = enclosing
        return operation.released or outer._is_released()

    def _stands_for_handler(self, call: Call | None) -> TypeGuard[StepCall]:
        """Whether a cancellation is pending, and this step's function must be replayed like a handler before it."""
        cancellation = self._top.event
        if cancellation is None or cancellation.seen or not isinstance(call, StepCall):
            return False
        if spec_of(call.function).catches_up or call.position_id in self._records.nested.undone_callers:
            return True
        # Its inner side effects may all have ended. One that takes the token could start another by itself.
        return self.is_deferred and call.idempotent and not (call.wants_token or call.repeatable)

    def catches_up(self, call: Call | None) -> bool:
        """Whether a step is called again before a pending cancellation, to replay the results of its nested steps."""
        if not self._stands_for_handler(call) or call.position_id not in self._records.nested.parent_ids:
            return False
        if call.idempotent or call.has_steps:
            return True
        return (
            call.with_steps is not None
            and call.with_steps.again(self._records.nested.begun_inside(call.position_id)) is True
        )

    def awaits(self, operation: Operation) -> bool:
        """Whether a pending cancellation waits for this step to replay its nested steps."""
        return self.catches_up(operation.call)

    def is_cancelled_in(self, operation: Operation) -> bool:
        """Whether a finished step must be replayed, because the history has the cancellation instead of its outcome."""
        return (
            CANCELLATION in self._records.history.ahead
            and operation.position not in self._records.history.ahead
            and self.catches_up(operation.call)
        )

    def nested_runs(self) -> NestedRuns:
        """Whether the cancellation must wait for a request to be sent again, or for a step to replay nested steps."""
        if self._state.sagas is not None and self._state.sagas.ledger_reads:
            return NestedRuns.WAITING  # the compensation that follows may have begun before the cancellation
        for owner, operation in self._open_calls():
            if owner._records.exist and self._is_being_sent(operation):
                return NestedRuns.WAITING  # for the effect ledger
            if self.catches_up(operation.call):
                step = next((inner for inner in owner._inner() if inner._state.step is operation.call), None)
                progress = NestedRuns.REPLAYING if step is None else step._progress()
                if progress is not NestedRuns.CAUGHT_UP:
                    return progress
        return NestedRuns.CAUGHT_UP

    def _progress(self) -> NestedRuns:
        """How far this step's run has replayed."""
        sequencer = self._state.sequencer
        records = self._records
        if sequencer.history is None or not sequencer.is_idle():
            return NestedRuns.REPLAYING
        if sequencer.unmatched:
            return NestedRuns.WAITING  # this run's own timeout applies
        requests = {(CALL, "", 0, request_id) for request_id in records.history.requests}
        if self._context.within in records.nested.undone_callers and not requests <= records.waits_reached:
            return NestedRuns.REPLAYING
        if sequencer.calls_started > len(records.matcher.earlier):
            return NestedRuns.CAUGHT_UP
        has_records_left = records.matcher.unmatched or self._unreached.unseen_outcomes()
        return NestedRuns.REPLAYING if has_records_left else NestedRuns.CAUGHT_UP

    def _is_being_sent(self, operation: Operation) -> bool:
        request = operation.request
        if request is None or operation.parks or operation.is_blocked:
            return False
        return (CALL, request.type, 0, request.id) not in self._host.journals.get(self._context.turn_id, ())

    def _enclosing(self) -> tuple[RunCancelling, Operation] | None:
        """In a step's run within a cancelled turn, return the enclosing instance and its operation for that step."""
        step = self._state.step
        outer = self._outer
        if step is None or outer is None:
            return None
        if not (self._context.cancelled or self._stands_for_handler(step) or self.is_deferred):
            return None
        return next(((outer, operation) for _, operation in outer._open_calls() if operation.call is step), None)

    def holds(self, operation: Operation) -> bool:
        """Whether a cancellation blocks this call."""
        if operation.is_repeated or not self.is_unaware(operation) or self._renames.has_ended(operation):
            return False
        # After a rollback an agent call is repeated, because finished steps may depend on its reply.
        return (
            operation.call is not None
            or self._context.cancelled
            or CANCELLATION in self._records.history.ahead
            or not self._is_ahead_of_replay()
        )

    def outruns_cancellation(self, operation: Operation) -> bool:
        """Whether this new nested step would start between the request for a cancellation and its delivery."""
        cancellation = self._top.event
        if cancellation is None or cancellation.seen or not self._context.within:
            return False
        return not (self.holds(operation) or self._renames.has_ended(operation) or self.catches_up(operation.call))

    async def hold(self, operation: Operation) -> None:
        """Wait until the call is cancelled, or until the handler cannot continue without it."""
        if (enclosing := self._enclosing()) is not None:
            operation.is_blocked = True
            try:
                await enclosing[0].hold(enclosing[1])
            finally:
                operation.is_blocked = False
            return
        future: asyncio.Future[None] = self._state.sequencer.loop.create_future()
        self._state.calls.futures.append(future)
        operation.parks = True
        self._state.sequencer.hold(future, operation)
        try:
            await future
        finally:
            self._state.sequencer.withdraw(future)
        operation.parks = False

    def later_attempt_got_further(self) -> bool:
        """Whether a later attempt got further than this one, before a rollback undid both."""
        history = self._state.sequencer.history
        if history is None or self.is_delivered:
            return False
        return CANCELLATION in history.ahead or (
            history.failures >= self._context.attempt and self._is_ahead_of_replay()
        )

    @property
    def can_be_postponed(self) -> bool:
        """Whether the handler has received the cancellation, and has done nothing on which a replay must agree."""
        event = self.event
        return event is not None and event.seen and not (event.is_cleaning_up or self._state.follows_cleanup)

    def postpone(self) -> None:
        """Let the next run get the outcomes that are known by then, before it is cancelled."""
        self._records.history.retract(CANCELLATION)

    def cancel_earlier(self) -> bool:
        """Make the next run receive the cancellation at this run's last wait. Return False if that is not possible."""
        history = self._state.sequencer.history
        if history is None or not history.at:
            return False  # it has not waited yet
        if CANCELLATION in history.ahead or parking_of(self._state) is not None:
            return False
        history.replace_last(CANCELLATION)
        return True


def _is_own_effect(operation: Operation) -> bool:
    """Whether a call is a side effect of the program's own. The tool calls of a nested run are not."""
    call = operation.call
    return isinstance(call, StepCall) and not call.repeatable and spec_of(call.function).is_programs_own
