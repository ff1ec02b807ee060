"""Which steps are done anew when a dead letter is retried or a stopped agent resumes. Pure.

A step that has failed has a recorded end, and raises `StepFailed` whenever its turn runs again. A retry would then fail
for ever. So the failed steps that ended the turn begin a new *round*, with a token of their own. The same holds for a
question that has expired.

A failure that the handler has dealt with stays: it may have booked with a second supplier since.

The journal of the message holds the round, in an entry of its own in place of the failed one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.steps.rules import QuestionExpired, StepFailed
from participant.effects.entries import State
from protocol.calls import CALL
from protocol.epochs.journal import ROUND, TRAIL

if TYPE_CHECKING:
    from collections.abc import Mapping

    from participant.agents.steps.rules import StepCall
    from protocol.epochs.journal import FinishedStep, Position

DONE_BUT: Final = "it was done, and "
"""The reason of a step begins so if it has happened, and only its result could not be saved."""
_DEPTH_MAX: Final = 16


def round_of(journal: Mapping[Position, FinishedStep], position: Position) -> int:
    """How often the step at this position was begun anew."""
    kind, name, ordinal, key = position
    noted = journal.get((ROUND + kind, name, ordinal, key))
    return 0 if noted is None else msgspec.msgpack.decode(noted.result, type=int)


def next_round(journal: dict[Position, FinishedStep], failed: FinishedStep) -> None:
    """Have a failed step done anew when the turn comes to it again."""
    number = round_of(journal, failed.position) + 1
    journal.pop(failed.position, None)
    noted = msgspec.structs.replace(failed, kind=ROUND + failed.kind, result=msgspec.msgpack.encode(number))
    journal[noted.position] = noted


def give_up(journal: dict[Position, FinishedStep], error: BaseException) -> None:
    """Prepare the journal of a message for a retry, after its last attempt has raised this error."""
    if not _comes_from_step(error, _DEPTH_MAX):
        return
    for step in reversed([step for step in journal.values() if not step.kind.startswith((ROUND, CALL, TRAIL))]):
        if step.state == State.DONE.value or step.reason.startswith(DONE_BUT):
            return
        next_round(journal, step)


def in_the_way(known: FinishedStep, call: StepCall) -> bool:
    """Whether an agent's beginning does a step anew although this is known of it, so that corrected code can succeed."""
    failed = known.state == State.FAILED.value
    diverged = known.intent != call.intent and call.diverged == "refuse"
    if call.idempotent and not call.wants_token and not call.key:
        return failed or diverged  # no token guards it, so it may be repeated under any
    return failed and diverged and not known.reason.startswith(DONE_BUT)


def _comes_from_step(error: BaseException | None, depth: int) -> bool:
    if error is None or not depth:
        return False
    if isinstance(error, BaseExceptionGroup):
        return all(_comes_from_step(each, depth - 1) for each in error.exceptions)
    return isinstance(error, StepFailed | QuestionExpired) or _comes_from_step(error.__cause__, depth - 1)
