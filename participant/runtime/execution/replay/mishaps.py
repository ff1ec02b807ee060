"""Tells the history of calls that have raised, were given up, or are still awaited. The journal has only ends."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Protocol

from msgspec.structs import replace

from participant.agents.steps.courses import at_end
from participant.agents.steps.rules import Parking, finished_of
from participant.effects.entries import WITHDRAWN, Kind
from protocol.calls import CALL, CANCELLED
from protocol.control.alerts import one_line
from protocol.envelope import Envelope
from protocol.epochs.course import GIVEN_UP, IN_DOUBT, Course
from protocol.errors import describe
from protocol.history.records import Step, followed, left_out, step_of
from protocol.limits import REASON_CHARS_MAX
from protocol.system.uptime import read_clocks

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterator

    from participant.agents.replay.history import Trail
    from participant.agents.steps.rules import Call, StepCall
    from participant.effects.entries import Entry
    from participant.effects.ledger import Known
    from participant.runtime.execution.replay.begun import Begun
    from participant.runtime.execution.replay.earlier import Earlier
    from participant.runtime.execution.replay.order import Order
    from protocol.epochs.journal import Position

_LATE_RESULT_BYTES_MAX: Final = 4_096
"""The results of a race's many losers may all go into one page."""
_RUNS_ON: Final = "the turn has not waited for its end, so it may have happened"


class RunCalls(Protocol):
    """What is needed of `participant.runtime.execution.replay.run.Run`, which describes each of these."""

    order: Order
    earlier: Earlier
    began: dict[Position, int]
    inside: list[Entry]

    @property
    def top(self) -> RunCalls: ...
    @property
    def trail(self) -> Trail: ...
    @property
    def keeps_history(self) -> bool: ...
    def came_to(self, begun: Begun) -> bool: ...
    def at_work(self) -> Iterator[tuple[RunCalls, Begun]]: ...
    def keep_soon(self, *, durable: bool) -> None: ...


def course_so_far(run: RunCalls, call: Call, token: str, *, begun: bool) -> Course:
    """Of a step that is about to be claimed, as earlier runs have left it. `begun`: one of them came to it."""
    known = _known(run, call)
    if known is None or (known.course is not None and known.course.token != token):
        return Course(exact=not begun, token=token)
    return Course(exact=False, token=token) if known.course is None else replace(known.course)


def cut_off(run: RunCalls, call: StepCall) -> None:
    """A step that is made of steps ends with its run, and the next run calls its function again."""
    if call.course is not None and call.claim and (trail := run.top.order.trail) and call.turn_id == trail.turn_id:
        call.course.claim = call.claim
        _note(run, call, "open", 0, "")


def last_error(run: RunCalls, call: Call, claim: bytes) -> str:
    """What the last call under this claim has raised; "": that is not known."""
    known = _known(run, call)
    if known is None or known.course is None or (known.course.how, known.course.claim) != (IN_DOUBT, claim):
        return ""
    return known.failed_with if known.state == CANCELLED else known.reason


def parks(run: RunCalls, call: Call | None) -> None:
    """This call parks its turn."""
    if call is not None and call.course is not None and call.course.how == IN_DOUBT:
        known = _known(run, call)
        if known is None or (known.state, known.course) != ("open", call.course):
            _note(run, call, "open", 0, "" if known is None or known.state == CANCELLED else known.reason)


def has_raised(run: RunCalls, what: Call | Envelope | None, error: BaseException, *, again: bool = False) -> None:
    """An attempt at a step, or a call, has raised this. `again`: in an earlier run, which has most likely noted it."""
    if what is not None and not (again and _known(run, what)):
        reason = one_line(describe(error), REASON_CHARS_MAX)
        _note(run, what, "failed", 0 if again else read_clocks().wall, reason)


def ended_late(run: RunCalls, call: Call, task: asyncio.Task[Known]) -> None:
    """A step has ended after the handler had given up waiting for it."""
    if task.cancelled() or isinstance(error := task.exception(), Parking):
        return
    if error is not None:
        has_raised(run, call, error)
    elif (entry := task.result().entry).ended:
        end = step_of(finished_of(entry), {})
        end.course = at_end(call.course, entry, entry.incarnation, own=entry.message_id == call.turn_id)
        result = end.result if len(end.result) <= _LATE_RESULT_BYTES_MAX else left_out(end.result)
        _note(run, call, end.state, end.ended, end.reason, result, end.course)


def given_up(run: RunCalls, begun: Begun) -> None:
    """The handler waits for a call no longer."""
    if (what := begun.call or begun.request) is None:
        return
    known = _known(run, what)
    # A run that follows the trail gives it up again, but the history wants the time of the first.
    again = 0 < run.trail.at <= run.earlier.sights and (known is not None or run.came_to(begun))
    if known is None or not (again or known.state == "done"):
        runs_on = begun.call is not None and begun.call.kind is Kind.STEP and not begun.call.repeatable
        _note(run, what, CANCELLED, 0 if again else read_clocks().wall, _RUNS_ON if runs_on else "")


def mishaps_of(top: RunCalls, *, over: bool) -> dict[Position, Step]:
    """See `participant.agents.context.TurnRun.mishaps`."""
    for run, begun in top.at_work() if over else ():
        given_up(run, begun)
    found = {} if top.order.trail is None else {**top.order.trail.mishaps}
    for end in (finished_of(each) for each in top.inside if each.ended and each.reason != WITHDRAWN):
        found[end.position] = followed(found.get(end.position), step_of(end, {}))
    for run, begun in () if over else top.at_work():
        if (what := begun.call or begun.request) is not None:
            of, step = _shown(run, what, "open")
            found[of] = followed(found.get(of), step)
    return found


def _known(run: RunCalls, what: Call | Envelope) -> Step | None:
    trail = run.top.order.trail
    return None if trail is None or not trail.mishaps else trail.mishaps.get(_shown(run, what, "")[0])


def _note(
    run: RunCalls,
    what: Call | Envelope,
    state: str,
    at: int,
    reason: str,
    result: bytes = b"",
    course: Course | None = None,
) -> None:
    """Write into the handler's own trail, since that of a step's function is not kept once the step has an end."""
    if run.keeps_history:
        of, step = _shown(run, what, state)
        step.ended, step.reason, step.result = at, reason, result
        if course is not None:
            step.course = replace(course, token=step.course.token if step.course else "")
        if state == CANCELLED and not isinstance(what, Envelope):
            known = _known(run, what)
            so_far = step.course or (known.course if known else None) or Course()
            step.course = so_far if so_far.how == IN_DOUBT else replace(so_far, how=GIVEN_UP)
        run.top.trail.mishap(of, step)
        run.top.keep_soon(durable=False)


def _shown(run: RunCalls, what: Call | Envelope, state: str) -> tuple[Position, Step]:
    """A call without its end, and its position in the journal."""
    if isinstance(what, Envelope):
        began = run.began.get((CALL, "", 0, what.id), 0)
        step = Step(CALL, what.type, 0, state, began, 0, "", b"", "", what.target, what.id)
        return (CALL, what.type, 0, what.id), step
    of, course = what.position, None if what.course is None else replace(what.course)
    return of, Step(of[0], what.name, what.ordinal, state, run.began.get(of, 0), 0, what.shown, b"", "", course=course)
