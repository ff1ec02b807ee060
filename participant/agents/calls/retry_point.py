"""Lets a caller retry a rejected call with the same idempotency key, without repeating its finished steps. No I/O.

An adapter for an agent framework rejects a call if the run fails twice with an error that may or may not be transient.
That rejection commits like any other outcome, together with the conversation's transcript. The agent also keeps a
*retry point*: the failed turn's message and finished steps, and the changes that revert that commit. A retry is the
same turn on the same state, so it finds its finished steps.

A conversation also commits before a message whose tools have acted becomes a dead letter. That commit saves a retry
point too, and the retry of the dead letter starts from it.

An agent has at most one retry point. The next commit that changes its state deletes it, because the recorded steps
would no longer match that state. It is a row of the reserved field that also holds the undo records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.agents.agent import Agent, Handler
from participant.agents.calls.errors import Rejected
from participant.agents.undo.values import StateOverlay, reverse_changes
from participant.state.held import has_changed
from participant.state.history import DELETED
from protocol.calls import UNDO_FIELD, UNDO_PREFIX, encode
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.journal import FinishedStep
from protocol.headers import RETRY_OF
from protocol.limits import REPLIES_BYTES_MAX
from protocol.undo.records import Changes

if TYPE_CHECKING:
    from participant.agents.context import Context
    from participant.state.fields import AgentState

_ROW: Final = "retry"


class RetryPoint(msgspec.Struct, frozen=True):
    """What is needed to run a rejected turn again."""

    message: Envelope
    """The message to redeliver."""
    steps: tuple[FinishedStep, ...]
    revert: Changes
    """Leads from the committed state to the state on which the turn began."""
    sent: frozenset[bytes]
    """Identifies the messages, timers and outputs that the turn has already committed."""


def load(state: AgentState) -> RetryPoint | None:
    """Return the committed retry point, unless a deploy has removed a field that it needs."""
    data = state.cells[UNDO_FIELD].data.get(_ROW) if UNDO_FIELD in state.cells else None
    if data is None:
        return None
    point = msgspec.msgpack.decode(data, type=RetryPoint)
    return point if point.revert.keys() <= state.cells.keys() else None


def saved_by(state: AgentState, message: Envelope) -> RetryPoint | None:
    """Return the retry point if the message's latest commit has saved it."""
    point = load(state)
    if point is None or (point.message.id, point.message.commits + 1) != (message.id, message.commits):
        return None
    return point


def save(state: AgentState, message: Envelope, steps: tuple[FinishedStep, ...], committing: Context | None) -> None:
    """Add a retry point to the open transaction. `committing` is the turn's context, unless the turn is rolled back."""
    earlier = _of_turn(state, message.turn_id)
    revert = earlier.revert if earlier else {}
    sent = set(earlier.sent if earlier else ())
    if committing is not None:
        beginning = StateOverlay(state)
        beginning.apply(revert)
        revert = reverse_changes(state, to=beginning)
        sent.update(_identity(send[0]) for send in committing.sends)
        sent.update(_identity(timer[1]) for timer in committing.timers)
        sent.update(output[0] for output in committing.outputs)
    headers = dict(message.headers) | {RETRY_OF: message.turn_id.hex()}
    message = msgspec.structs.replace(message, attempts=0, headers=tuple(headers.items()))
    data = encode(RetryPoint(message, steps, revert, frozenset(sent)))
    _write(state, _ROW, data if len(data) <= REPLIES_BYTES_MAX else DELETED)


def resuming(handler: Handler, state: AgentState) -> Handler:
    """Wrap the handler of a retried turn, so that it begins on the state of its first run."""

    def resume(agent: Agent, context: Context, message: object) -> Any:  # noqa: ANN401 - what the handler returns
        point = _of_turn(state, context.turn_id)
        if point is None and not (context.is_call and context.source == OUTSIDE):
            # Another message has overtaken a retried dead letter. A rejection would lose it.
            return handler.function(agent, context, message)
        if point is None:
            raise Rejected("this call can no longer be retried, because a later message has changed the conversation")
        beginning = StateOverlay(state)
        beginning.apply(point.revert)
        for write in beginning.writes():
            write()
        return handler.function(agent, context, message)

    wrapped = Handler(handler.name, resume)
    wrapped.may_await = handler.may_await
    wrapped.never_awaits = handler.never_awaits
    return wrapped


def before_commit(state: AgentState, message: Envelope, context: Context, *, keeps_undo: bool) -> None:
    """Drop what a retried turn has already sent, and delete the rows that this commit makes obsolete."""
    cell = state.cells[UNDO_FIELD]
    if not keeps_undo:
        # These date from before `undo=` was turned off, and would revert the wrong state if it were turned on again.
        for row in [row for row in cell.data if row != _ROW]:
            _write(state, row, DELETED)
    if _ROW not in cell.data:
        return
    point = _of_turn(state, context.turn_id)
    if point is not None:
        context.sends[:] = [send for send in context.sends if _identity(send[0]) not in point.sent]
        context.timers = [timer for timer in context.timers if _identity(timer[1]) not in point.sent]
        context.outputs = [output for output in context.outputs if output[0] not in point.sent]
    if _ROW not in cell.writes and (point is not None or message.type.startswith(UNDO_PREFIX) or has_changed(state)):
        _write(state, _ROW, DELETED)


def _of_turn(state: AgentState, turn_id: bytes) -> RetryPoint | None:
    point = load(state)
    return point if point is not None and point.message.turn_id == turn_id else None


def _identity(message: Envelope) -> bytes:
    # Ids follow the order of sending, so a retry that branches differently may give one to another message.
    return encode((message.id, message.target, message.type))


def _write(state: AgentState, row: str, data: object) -> None:
    cell = state.cells[UNDO_FIELD]
    if data is DELETED and row not in cell.data:
        return
    cell.stage(row, data)
