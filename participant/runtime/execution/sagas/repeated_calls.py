"""Lets the replay of a cancelled saga get the replies that a rollback has taken back.

A saga books a car, asks the budget, and books a flight. A rollback undoes the budget's turn, but not the flight. If a
cancellation now stopped the repeated request, the replay would never come to the flight, and could not compensate it.

So a request that an earlier run has seen answered is *repeated*: no cancellation reaches it or the calls of its callee,
and the handler's own cancellation waits for its reply. This holds for all calls of a turn that has a saga, and for
those of a finished step (`participant.runtime.execution.steps.undone_calls`).

The restored epoch may have the request in flight. If its callee were cancelled now, it would undo its own actions, and
the caller would undo them again. So the requests of an action carry the header `SAGA_CALL`, and after a rollback only
their caller cancels them. Other calls lack it, because their caller may have stopped waiting. If a cancellation has
dropped such a request, it is sent once more. If its callee has cleaned up, the reply is gone and the turn stops.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from participant.agents.sagas.stored import decode_action, listed
from participant.agents.steps.rules import IN_ACTION
from participant.agents.steps.side_effects import advise_giving_up
from protocol.headers import SAGA_CALL

if TYPE_CHECKING:
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from protocol.envelope import Envelope
    from protocol.headers import Headers


def with_saga_header(run: HandlerRun, headers: Headers) -> Headers:
    """Return the headers of a new request, given those that it inherits."""
    if headers and SAGA_CALL in dict(headers):
        turn = run.context.host.turn
        if turn is not None and turn.envelope.is_request:
            return headers
        headers = tuple(header for header in headers if header[0] != SAGA_CALL)  # no saga waits for this turn
    ledger = run.store.ledger
    if not IN_ACTION.get() or ledger is None:
        return headers
    return (*headers, (SAGA_CALL, str(ledger.incarnation())))


def as_repeated(request: Envelope) -> Envelope:
    """Exempt a request from the cancellation of its task. Only its caller can cancel it."""
    return msgspec.structs.replace(request, headers=tuple((dict(request.headers) | {SAGA_CALL: ""}).items()))


def has_saga(run: HandlerRun) -> bool:
    """Whether this run of the turn has a saga, or an earlier one had one after a reply."""
    return run.top.sagas is not None or run.top.history.has_saga_after_reply


def is_repeated(run: HandlerRun, operation: Operation) -> bool:
    """Whether a saga or a finished step depends on a reply that the journal lacks."""
    is_for_saga = has_saga(run)
    if is_for_saga and run.records.was_answered(operation):
        return True
    # A step writes no page after its last call. If it has finished, that call was answered.
    while (step := run.step) is not None:
        run = run.outer
        if step.repeats_calls or (is_for_saga and step.position in run.records.earlier.ranks):
            return True
    return False


def stop_without_reply(run: HandlerRun, target: str) -> Exception:
    """Fail a turn whose replay needs the reply of a callee that has been cancelled, and has cleaned up."""
    actions = map(decode_action, reversed(run.top.history.actions.values()))
    standing = listed([action.name for action in actions if action.stands]) or "none"
    agent = run.context.self_id
    return run.context.fail_turn(
        f"agent {agent}: after a rollback, its call of {target} was cancelled, so it cannot reach the actions of its "
        f"saga. These may stand: {standing}. {advise_giving_up(agent)}. Then check each, and undo it by hand"
    )
