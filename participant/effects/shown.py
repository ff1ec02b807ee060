"""Entries of the effect ledger as JSON documents for people. Decodes no user's class."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.effects.entries import LEFT_OVER, Entry, Kind, State, shown_call
from protocol.control.operator_requests import CLAIMED, DIVERGED, IN_DOUBT, OPEN, UNDER_WAY, Cursor
from protocol.epochs.contents import decode_value
from protocol.epochs.course import without_course
from protocol.epochs.journal import result_for_people
from protocol.errors import ObjectCorrupt
from protocol.offline.reader import shown

if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from participant.effects.parked import Parked
    from protocol.epochs.sleeping_turns import SleepingQuestion, SleepingTurn

NS_PER_MS: Final = 1_000_000


def cursor(entry: Entry) -> Cursor:
    """Where it stands among all."""
    return Cursor(max(0, entry.claimed_at), entry.token)


def standing(entry: Entry, participant: str, running: Container[str], parked: Mapping[str, Parked]) -> str:
    """How an entry stands, as far as one participant can tell; "": it has its end, and nobody here is in two minds.

    Args:
        entry: Of the participant's effect ledger.
        participant: Who tells.
        running: Tokens of steps that are being done here.
        parked: Turns here that wait for a decision, by token.
    """
    if entry.token in running:
        return UNDER_WAY
    turn = parked.get(entry.token)
    if turn is not None:
        return DIVERGED if turn.cause == "diverged" else IN_DOUBT
    if entry.state is not State.CLAIMED:
        return ""
    if entry.kind is Kind.QUESTION:
        return OPEN
    # A claim of this participant's, by whichever of its lives, and nobody is at it.
    return IN_DOUBT if entry.participant == participant else CLAIMED


def shown_effect(entry: Entry, stands: str, turn: Parked | None = None, schema: object = None) -> dict[str, Any]:
    """One step, or a question as an effect.

    Args:
        entry: Of the ledger.
        stands: What `standing` said.
        turn: The turn that waits for a decision about it.
        schema: Of the result that this turn wants.
    """
    why = without_course(entry.reason) if turn is None else turn.why or turn.reason
    found: dict[str, Any] = {
        "cursor": str(cursor(entry)),  # its place in the list
        "token": entry.token,  # by which it is settled
        "kind": entry.kind.value,  # step or question
        "agent": entry.agent,  # whose step it is
        "task": (entry.origin if turn is None else turn.message.origin) or None,  # its token; null: none is known
        "name": entry.name,  # of the step
        "ordinal": entry.ordinal,  # from 0, among steps of this name in one turn
        "message": entry.message_id.hex(),  # id of the message that the turn handles
        "state": entry.state.value,  # claimed, done, failed or released
        # under-way, retrying, in-doubt, diverged, or claimed by another participant; "": it needs no decision
        "standing": stands,
        "arguments": entry.shown,  # as text
        # for people: what is called if somebody says that it did not happen
        "call": (turn and turn.call) or shown_call(entry.name, entry.shown),
        "claimed_by": entry.participant,  # participant
        "incarnation": entry.incarnation,  # of the claim
        "session": entry.session,  # of the claim
        "claimed_at_ms": entry.claimed_at // NS_PER_MS,  # by the wall clock
        "ended_at_ms": entry.ended_at // NS_PER_MS if entry.ended_at else None,  # null if it has no end
        "settled": entry.settled,  # whether an operator said so
        "waits": turn is not None,  # whether a turn waits for a decision
        # it was done, and its turn wants another step in its place: did_not_happen has that one done
        "left_over": turn is not None and turn.cause == "diverged" and turn.intent.startswith(LEFT_OVER),
        "gaps": entry.blocking_gaps,  # names of the gaps that alone keep it in doubt; empty for any other step
        "why": why,  # reason of the doubt, or of the failure
        # JSON Schema of the result that a waiting turn wants; null if that is not known
        "result_schema": schema,
    }
    if entry.state is State.DONE:
        found["result"] = _shown(result_for_people(entry.result))
    return found


def shown_asleep(
    agent: str, turn: SleepingTurn, question: SleepingQuestion, participant: str, now: int
) -> dict[str, Any]:
    """`shown_question` for a turn that is put away. The ledger may have no entry of it."""
    message = turn.messages[0]
    entry = Entry(
        token=question.token, kind=Kind.QUESTION, agent=agent, message_id=message.turn_id, name="", ordinal=0, intent=b"",
        shown="", payload=question.question, participant=participant, incarnation=0, session=0, claim_id=b"",
        claimed_at=question.asked_at, origin=message.origin,
    )  # fmt: skip
    left = None if question.deadline is None else max(0, question.deadline - now) / 1e9
    schema = msgspec.json.decode(question.schema)
    return shown_question(entry, waits=True, expires_in=left, input_token=message.token, schema=schema)


def shown_question(
    entry: Entry,
    *,
    waits: bool,
    expires_in: float | None,
    input_token: str = "",
    schema: object = None,
    resumes: bool = False,
) -> dict[str, Any]:
    """One question.

    Args:
        entry: Of the ledger.
        waits: A turn here waits for its answer now.
        expires_in: Seconds; None: it does not, or that is not known here.
        input_token: Of the turn that waits.
        schema: Of the answer that this turn wants.
        resumes: Its turn was interrupted, and has not reached the question again.
    """
    found: dict[str, Any] = {
        "cursor": str(cursor(entry)),  # its place in the list
        "token": entry.token,  # by which it is answered
        "agent": entry.agent,  # that asks
        "task": entry.origin or None,  # its token; null: none is known
        "input_token": input_token or None,  # of the input that it belongs to, while a turn waits
        "question": _shown(entry.payload),  # what it asks
        "answer_schema": schema,  # JSON Schema of an answer; null if that is not known
        "state": entry.state.value,  # claimed, done or expired
        "standing": OPEN if entry.state is State.CLAIMED else "",  # open, or ""
        "claimed_by": entry.participant,  # participant
        "claimed_at_ms": entry.claimed_at // NS_PER_MS,  # when it was asked
        "ended_at_ms": entry.ended_at // NS_PER_MS if entry.ended_at else None,  # when it was answered
        "waits": waits,  # whether a turn waits for the answer
        "resumes": resumes,  # whether its turn is being replayed after a restart, and has not reached it yet
        "expires_in_ms": None if expires_in is None else round(expires_in * 1000),  # null if it does not expire
    }
    if entry.state is State.DONE:
        found["answer"] = _shown(entry.result)
    return found


def _shown(data: bytes) -> Any:  # noqa: ANN401 - any value
    try:
        return shown(decode_value(data, "value"))
    except ObjectCorrupt:
        return shown(data)
