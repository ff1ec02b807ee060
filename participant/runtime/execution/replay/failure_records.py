"""Records calls that raised, were abandoned or are still pending, for the history that operators inspect.

A turn's journal holds only final outcomes, so these records are stored with its replay history. They do not affect
replay. A step's `Course` summarizes its attempts, and its claim is the ledger entry written before it runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from participant.agents.steps.courses import at_end
from participant.agents.steps.rules import Parking, StepCall, finished_of
from participant.agents.steps.spec import spec_of
from participant.effects.entries import Kind, State
from protocol.calls import CALL, CANCELLED
from protocol.control.alerts import one_line
from protocol.envelope import Envelope
from protocol.epochs.course import GIVEN_UP, IN_DOUBT, Course
from protocol.errors import describe
from protocol.history.records import CALLED_AGAIN, COMPENSATED, SAGA, Step, left_out, merge_step, step_of
from protocol.limits import REASON_CHARS_MAX
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    import asyncio

    from participant.agents.steps.rules import Call
    from participant.effects.ledger import Known
    from participant.runtime.execution.replay.history_store import HistoryStore
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.records import RunRecords
    from participant.runtime.execution.replay.state import RunState
    from protocol.epochs.journal import Position

_LATE_RESULT_BYTES_MAX: Final = 4_096
"""Kept small, because the results of all losers of a race may go into one page of the replay history."""
_ABANDONED_REASON: Final = "the turn has not waited for its end, so it may have happened"


class FailureRecords:
    """Records the calls of one run in the history of the handler's run. `outer` belongs to the enclosing run."""

    def __init__(self, state: RunState, records: RunRecords, store: HistoryStore, outer: FailureRecords | None) -> None:
        self._state = state
        self._records = records
        self._turn: RunState = state if outer is None else outer._turn  # noqa: SLF001 - same class
        self._turn_store: HistoryStore = store if outer is None else outer._turn_store  # noqa: SLF001 - same class

    def course_so_far(self, call: Call, token: str, *, begun: bool) -> Course:
        """Return the attempt summary of a step that is about to be claimed. `begun` means an earlier run reached it."""
        known = self._find_record(call)
        if known is None or (known.course is not None and known.course.token != token):
            return Course(exact=not begun, token=token)
        return Course(exact=False, token=token) if known.course is None else replace(known.course)

    def record_interrupted(self, call: StepCall) -> None:
        """Record that a step with nested steps was interrupted with its run. The next run calls its function again."""
        if call.course is None or not call.claim:
            return
        history = self._turn.sequencer.history
        if history and call.turn_id == history.turn_id:
            call.course.claim = call.claim
            self._record(call, "open", 0, "")

    def last_error(self, call: Call, claim: bytes) -> str:
        """Return the error of the last attempt under this claim, or "" if it is unknown."""
        known = self._find_record(call)
        if known is None or known.course is None or (known.course.how, known.course.claim) != (IN_DOUBT, claim):
            return ""
        return known.failed_with if known.state == CANCELLED else known.reason

    def record_parked(self, call: Call | None, parking: Parking) -> None:
        """Record that this call is in doubt, and parks its turn until an operator decides."""
        if call is None:
            return
        # A diverged call is never dispatched, and an attempt that crashed has left no record.
        if parking.lacks_outcome and self._records.step_ids.get(call.position) == parking.token:
            call.course = replace(self.course_so_far(call, parking.token, begun=True), how=IN_DOUBT)
        if call.course is not None and call.course.how == IN_DOUBT:
            known = self._find_record(call)
            if known is None or (known.state, known.course) != ("open", call.course):
                self._record(call, "open", 0, "" if known is None or known.state == CANCELLED else known.reason)

    def record_error(self, call: Call | Envelope | None, error: BaseException, *, again: bool = False) -> None:
        """Record the error of a step attempt or agent call. `again`: it is replayed, and probably recorded."""
        if call is not None and not (again and self._find_record(call)):
            reason = one_line(describe(error), REASON_CHARS_MAX)
            no_effect = False
            if isinstance(call, StepCall) and not again:  # a replayed error has lost its causes
                is_failure = spec_of(call.function).is_failure
                no_effect = is_failure is not None and bool(is_failure(error))
            if no_effect:
                reason = reason[: REASON_CHARS_MAX - len(CALLED_AGAIN)] + CALLED_AGAIN
            self._record(call, "failed", 0 if again else read_clocks().wall, reason, no_effect=no_effect)

    def ended_late(self, call: Call, task: asyncio.Task[Known]) -> None:
        """Record the outcome of a step that finished after the handler stopped waiting for it."""
        if task.cancelled() or isinstance(error := task.exception(), Parking):
            return
        if error is not None:
            self.record_error(call, error)
        elif (entry := task.result().entry).ended:
            outcome = step_of(finished_of(entry), {})
            outcome.course = at_end(call.course, entry, entry.incarnation, own=entry.message_id == call.turn_id)
            result = outcome.result if len(outcome.result) <= _LATE_RESULT_BYTES_MAX else left_out(outcome.result)
            self._record(call, outcome.state, outcome.ended, outcome.reason, result, outcome.course)

    def record_abandoned(self, operation: Operation) -> None:
        """Record that the handler has stopped waiting for a call."""
        if (call := operation.call or operation.request) is None:
            return
        known = self._find_record(call)
        # A replay abandons the call again, but the history should keep the original time.
        replayed = 0 < self._records.history.at <= self._records.earlier.event_count and (
            known is not None or self._records.reached_before(operation)
        )
        if known is None or not (replayed or known.state == "done"):
            keeps_running = (
                operation.call is not None and operation.call.kind is Kind.STEP and not operation.call.repeatable
            )
            course = None
            step = operation.call
            is_uncounted = known is None and step is not None and step.kind is Kind.STEP and step.course is None
            if is_uncounted and self._records.reached_before(operation):
                course = Course(exact=False)  # an earlier run may have called the function
            reason = _ABANDONED_REASON if keeps_running else ""
            self._record(call, CANCELLED, 0 if replayed else read_clocks().wall, reason, course=course)

    def record_compensated(self, call: Call) -> None:
        """Record that a step without an outcome needs no decision any more."""
        known = self._find_record(call)
        if known is not None and known.course is not None and known.in_doubt:
            course = replace(known.course, how=GIVEN_UP)
            self._turn.history.record_failure(call.position, replace(known, state=CANCELLED, course=course))

    def record_saga(self, lane: str, actions: str, state: str, why: str) -> None:
        """Record how far a saga block has come with compensating these actions."""
        history = self._turn.sequencer.history
        if self._state.context.host.history is None or history is None or self._state.is_closed:
            return
        known = history.failed_calls.get((SAGA, lane, 0, b""))
        if known is None or known.state != COMPENSATED:  # a replay keeps the original times
            now = read_clocks().wall
            record = Step(SAGA, actions, 0, state, now, now, "", b"", one_line(why, REASON_CHARS_MAX))
            history.record_failure((SAGA, lane, 0, b""), record)

    def recorded(self) -> dict[Position, Step]:
        """Return the turn's failures and the outcomes of its nested steps, by position."""
        history = self._turn.sequencer.history
        records = {} if history is None else {**history.failed_calls}
        for entry in self._records.nested.entries:
            if entry.ended and entry.state is not State.WITHDRAWN:
                outcome = finished_of(entry)
                step = merge_step(records.get(outcome.position), step_of(outcome, {}))
                if step.course is not None and step.in_doubt:
                    # A failed entry has no course, so this one is from an attempt before the outcome.
                    step.course = replace(step.course.recorded(), exact=False)
                records[outcome.position] = step
        return records

    def add_open(self, operation: Operation, records: dict[Position, Step]) -> None:
        """Add a call that is in progress to these records."""
        if (call := operation.call or operation.request) is not None:
            position, step = self._new_record(call, "open")
            is_retried = isinstance(call, StepCall) and call.idempotent and not operation.parks
            if is_retried and step.course is not None and step.course.how == IN_DOUBT:
                step.course.how = ""  # it has no outcome yet, and needs no decision
            records[position] = merge_step(records.get(position), step)

    def _find_record(self, call: Call | Envelope) -> Step | None:
        history = self._turn.sequencer.history
        return (
            None
            if history is None or not history.failed_calls
            else history.failed_calls.get(self._new_record(call, "")[0])
        )

    def _record(
        self,
        call: Call | Envelope,
        state: str,
        at: int,
        reason: str,
        result: bytes = b"",
        course: Course | None = None,
        *,
        no_effect: bool = False,
    ) -> None:
        """Store a record in the handler's replay history. A step's own history is discarded when the step finishes."""
        host = self._state.context.host
        keeps_history = (host.history or host.undo) is not None
        if keeps_history and not self._state.is_closed:
            position, step = self._new_record(call, state)
            step.ended = at
            step.reason = reason
            step.result = result
            step.no_effect = no_effect
            if course is not None:
                step.course = replace(course, token=step.course.token if step.course else "")
            if state == CANCELLED and not isinstance(call, Envelope):
                known = self._find_record(call)
                so_far = step.course or (known.course if known else None) or Course()
                step.course = so_far if so_far.how == IN_DOUBT else replace(so_far, how=GIVEN_UP)
            self._turn.history.record_failure(position, step)
            self._turn_store.persist_soon(durable=False)

    def _arguments_of(self, call: Call) -> str:
        """The arguments of the latest attempt. A replay may want others, which no service has received so far."""
        if not isinstance(call, StepCall) or call.claim:
            return call.shown
        history = self._turn.sequencer.history
        known = None if history is None else history.failed_calls.get(call.position)
        last_recorded = call.shown if known is None else known.arguments
        return self._records.earlier.open_arguments.get(call.position, last_recorded)

    def _new_record(self, call: Call | Envelope, state: str) -> tuple[Position, Step]:
        """Return a call's journal position, and a history record without an outcome."""
        if isinstance(call, Envelope):
            began = self._records.start_times.get((CALL, "", 0, call.id), 0)
            step = Step(CALL, call.type, 0, state, began, 0, "", b"", "", call.target, call.id)
            return (CALL, call.type, 0, call.id), step
        position = call.position
        course = None if call.course is None else replace(call.course)
        return position, Step(
            position[0],
            call.name,
            call.ordinal,
            state,
            self._records.start_times.get(position, 0),
            0,
            self._arguments_of(call),
            b"",
            "",
            course=course,
        )
