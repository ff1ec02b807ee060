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
from participant.effects.entries import WITHDRAWN, Kind
from protocol.calls import CALL, CANCELLED
from protocol.control.alerts import one_line
from protocol.envelope import Envelope
from protocol.epochs.course import GIVEN_UP, IN_DOUBT, Course
from protocol.epochs.journal import NO_EFFECT
from protocol.errors import describe
from protocol.history.records import Step, left_out, merge_step, step_of
from protocol.limits import REASON_CHARS_MAX
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    import asyncio

    from participant.agents.steps.rules import Call
    from participant.effects.ledger import Known
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from protocol.epochs.journal import Position

_LATE_RESULT_BYTES_MAX: Final = 4_096
"""Kept small, because the results of all losers of a race may go into one page of the replay history."""
_ABANDONED_REASON: Final = "the turn has not waited for its end, so it may have happened"


def course_so_far(run: HandlerRun, call: Call, token: str, *, begun: bool) -> Course:
    """Return the attempt summary of a step that is about to be claimed. `begun` means an earlier run reached it."""
    known = _find_record(run, call)
    if known is None or (known.course is not None and known.course.token != token):
        return Course(exact=not begun, token=token)
    return Course(exact=False, token=token) if known.course is None else replace(known.course)


def record_interrupted(run: HandlerRun, call: StepCall) -> None:
    """Record that a step with nested steps was interrupted with its run. The next run calls its function again."""
    if call.course is None or not call.claim:
        return
    history = run.top.sequencer.history
    if history and call.turn_id == history.turn_id:
        call.course.claim = call.claim
        _record(run, call, "open", 0, "")


def last_error(run: HandlerRun, call: Call, claim: bytes) -> str:
    """Return the error of the last attempt under this claim, or "" if it is unknown."""
    known = _find_record(run, call)
    if known is None or known.course is None or (known.course.how, known.course.claim) != (IN_DOUBT, claim):
        return ""
    return known.failed_with if known.state == CANCELLED else known.reason


def record_parked(run: HandlerRun, call: Call | None) -> None:
    """Record that this call is in doubt, and parks its turn until an operator decides."""
    if call is not None and call.course is not None and call.course.how == IN_DOUBT:
        known = _find_record(run, call)
        if known is None or (known.state, known.course) != ("open", call.course):
            _record(run, call, "open", 0, "" if known is None or known.state == CANCELLED else known.reason)


def record_error(run: HandlerRun, call: Call | Envelope | None, error: BaseException, *, again: bool = False) -> None:
    """Record the error of a step attempt or agent call. `again` means it is replayed, and probably recorded already."""
    if call is not None and not (again and _find_record(run, call)):
        reason = one_line(describe(error), REASON_CHARS_MAX)
        if isinstance(call, StepCall) and not again:  # a replayed error has lost its causes
            is_failure = spec_of(call.function).is_failure
            if is_failure is not None and is_failure(error):
                reason = reason[: REASON_CHARS_MAX - len(NO_EFFECT)] + NO_EFFECT
        _record(run, call, "failed", 0 if again else read_clocks().wall, reason)


def ended_late(run: HandlerRun, call: Call, task: asyncio.Task[Known]) -> None:
    """Record the outcome of a step that finished after the handler stopped waiting for it."""
    if task.cancelled() or isinstance(error := task.exception(), Parking):
        return
    if error is not None:
        record_error(run, call, error)
    elif (entry := task.result().entry).ended:
        outcome = step_of(finished_of(entry), {})
        outcome.course = at_end(call.course, entry, entry.incarnation, own=entry.message_id == call.turn_id)
        result = outcome.result if len(outcome.result) <= _LATE_RESULT_BYTES_MAX else left_out(outcome.result)
        _record(run, call, outcome.state, outcome.ended, outcome.reason, result, outcome.course)


def record_abandoned(run: HandlerRun, operation: Operation) -> None:
    """Record that the handler has stopped waiting for a call."""
    if (call := operation.call or operation.request) is None:
        return
    known = _find_record(run, call)
    # A replay abandons the call again, but the history should keep the original time.
    replayed = 0 < run.history.at <= run.records.earlier.event_count and (
        known is not None or run.records.reached_before(operation)
    )
    if known is None or not (replayed or known.state == "done"):
        keeps_running = (
            operation.call is not None and operation.call.kind is Kind.STEP and not operation.call.repeatable
        )
        course = None
        step = operation.call
        is_uncounted = known is None and step is not None and step.kind is Kind.STEP and step.course is None
        if is_uncounted and run.records.reached_before(operation):
            course = Course(exact=False)  # an earlier run may have called the function
        reason = _ABANDONED_REASON if keeps_running else ""
        _record(run, call, CANCELLED, 0 if replayed else read_clocks().wall, reason, course=course)


def collect_records(top: HandlerRun, *, over: bool) -> dict[Position, Step]:
    """Return a turn's records by position. If the turn is `over`, its pending calls count as abandoned."""
    if over and (top.sequencer.calls or top.step_runs):
        for run, operation in top.open_calls():
            record_abandoned(run, operation)
    records = {} if top.sequencer.history is None else {**top.sequencer.history.failed_calls}
    for entry in top.nested.entries:
        if entry.ended and entry.reason != WITHDRAWN:
            outcome = finished_of(entry)
            records[outcome.position] = merge_step(records.get(outcome.position), step_of(outcome, {}))
    if over:
        return records
    for run, operation in top.open_calls():
        if (call := operation.call or operation.request) is not None:
            position, step = _new_record(run, call, "open")
            records[position] = merge_step(records.get(position), step)
    return records


def _find_record(run: HandlerRun, call: Call | Envelope) -> Step | None:
    history = run.top.sequencer.history
    return (
        None if history is None or not history.failed_calls else history.failed_calls.get(_new_record(run, call, "")[0])
    )


def _record(
    run: HandlerRun,
    call: Call | Envelope,
    state: str,
    at: int,
    reason: str,
    result: bytes = b"",
    course: Course | None = None,
) -> None:
    """Store a record in the handler's replay history. A step's own history is discarded when the step finishes."""
    if run.keeps_history:
        position, step = _new_record(run, call, state)
        step.ended = at
        step.reason = reason
        step.result = result
        if course is not None:
            step.course = replace(course, token=step.course.token if step.course else "")
        if state == CANCELLED and not isinstance(call, Envelope):
            known = _find_record(run, call)
            so_far = step.course or (known.course if known else None) or Course()
            step.course = so_far if so_far.how == IN_DOUBT else replace(so_far, how=GIVEN_UP)
        run.top.history.record_failure(position, step)
        run.top.store.persist_soon(durable=False)


def _new_record(run: HandlerRun, call: Call | Envelope, state: str) -> tuple[Position, Step]:
    """Return a call's journal position, and a history record without an outcome."""
    if isinstance(call, Envelope):
        began = run.records.start_times.get((CALL, "", 0, call.id), 0)
        step = Step(CALL, call.type, 0, state, began, 0, "", b"", "", call.target, call.id)
        return (CALL, call.type, 0, call.id), step
    position = call.position
    course = None if call.course is None else replace(call.course)
    return position, Step(
        position[0],
        call.name,
        call.ordinal,
        state,
        run.records.start_times.get(position, 0),
        0,
        call.shown,
        b"",
        "",
        course=course,
    )
