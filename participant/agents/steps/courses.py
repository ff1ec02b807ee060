"""Says how a step came to its end, from what its turn has seen and what the effect ledger has. Pure.

The calls of a function are counted where they begin. The count goes into the effect ledger with the step's end, and
into the turn's trail with an error. A claim whose calls neither of them has counted makes the count a lower bound.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from participant.agents.replay.history import mishaps_in
from participant.agents.steps.rules import finished_of
from participant.effects.entries import Kind, State
from protocol.epochs.course import ANSWERED, EXPIRED, IN_DOUBT, RAN, RECORDED, SETTLED, Course, course_in

if TYPE_CHECKING:
    from collections.abc import Collection

    from participant.effects.entries import Entry


def meet(course: Course, entry: Entry) -> None:
    """Add what an earlier claim of the step tells. It has no end, or was released, or was settled."""
    noted = course_in(entry.reason)
    if entry.settled:
        course.by = "" if noted is None else noted.by
        course.decision = "happened" if entry.state is State.DONE else "did-not-happen"
    elif noted is not None:
        course.runs, course.exact, course.by, course.decision = noted.runs, noted.exact, noted.by, noted.decision
        course.claim = entry.claim_id
    course.exact = course.exact and course.claim == entry.claim_id


def at_end(seen: Course | None, entry: Entry, incarnation: int, *, own: bool) -> Course:
    """The course of a step or question that has its end.

    Args:
        seen: What its turn has seen of it.
        entry: Has the end.
        incarnation: The cluster's, now.
        own: The entry was made for this turn.
    """
    noted = None if entry.state is State.FAILED else course_in(entry.reason)
    if seen is not None and seen.claim == entry.claim_id and not entry.settled:
        return noted or replace(seen.final(), how=RAN)  # a failure has no room for notes
    if seen is not None and entry.settled:
        course = replace(seen, how=SETTLED, incarnation=incarnation if noted is None else noted.incarnation)
        meet(course, entry)
        noted, own = course.final(), own or seen.how == IN_DOUBT
    elif noted is None and entry.kind is Kind.QUESTION:
        noted = Course(ANSWERED if entry.state is State.DONE else EXPIRED, incarnation)
    if noted is None:
        return Course(RECORDED, exact=False)
    return noted if own else noted.recorded()


def errors_of_doubts(entries: Collection[Entry]) -> dict[bytes, str]:
    """Claim -> what its last call has raised, as far as the trails among these entries tell."""
    turns = {each.message_id for each in entries if each.kind is Kind.STEP and each.state is State.CLAIMED}
    pages = (finished_of(each) for each in entries if each.kind is Kind.TRAIL and each.message_id in turns)
    steps = (step for page in pages for step in mishaps_in([page]).values())
    return {each.course.claim: each.reason for each in steps if each.course and each.state == "failed"}
