"""Decides whether a failed turn skips its retries, so that its caller learns of the error at once. No I/O.

Rules:
    * The error comes from a value that Cleancut refuses, such as an illegal name. Each retry would have that value.
    * The turn has not acted. One that has is retried as usual, so that a deploy can still finish it.
    * A caller that fails on such a dead letter skips its retries too. Its call does not count as an action.
    * Another message may set a field that has no default. So reading one counts only if a caller waits, and no other
      message does.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from participant.agents.steps.side_effects import side_effects
from protocol.calls import CALL, decode_note
from protocol.epochs.journal import OUTPUT, REPLY, SEND, FinishedStep
from protocol.errors import is_incurable

if TYPE_CHECKING:
    from participant.agents.hosting.turn import Turn


def cannot_be_cured(turn: Turn, error: BaseException) -> bool:
    """Apply the rules. Ask before the turn is closed, since only its run knows the steps that are still running."""
    return _recurs(turn, error) and not _may_have_acted(turn)


def _recurs(turn: Turn, error: BaseException) -> bool:
    if isinstance(error, BaseExceptionGroup):
        return any(_recurs(turn, member) for member in error.exceptions)
    host = turn.context.host
    if type(error) is AttributeError and error.obj is host.agent and error.name in host.state.cells:
        return turn.envelope.is_call and not any(islice(host.unhandled(), 1, None))
    return is_incurable(error)


def _may_have_acted(turn: Turn) -> bool:
    host = turn.context.host
    turn_id = turn.envelope.turn_id
    is_loading = host.steps is not None and host.steps.histories.earlier(host, turn_id) is None
    if is_loading or turn.envelope.commits:
        return True
    journal = host.journals.get(turn_id, {})
    # Starting a child is journaled as a send and as a call.
    refused = {entry.key for entry in journal.values() if _is_refused_call(entry)}
    sent = (entry.position for entry in journal.values() if entry.kind in {SEND, OUTPUT, REPLY})
    return any(key not in refused for *_, key in (*side_effects(host, turn_id), *sent))


def _is_refused_call(entry: FinishedStep) -> bool:
    answer = decode_note(entry.result).answer if entry.kind == CALL else None
    return answer is not None and answer.incurable
