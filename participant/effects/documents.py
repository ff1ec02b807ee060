"""Formats effect ledger entries as JSON for the API and the CLI, without loading the application's classes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.effects.entries import LEFT_OVER, Entry, Kind, State, shown_call
from participant.effects.parked import Parked, attempt_of
from protocol.control.operator_requests import CLAIMED, DIVERGED, IN_DOUBT, OPEN, UNDER_WAY, Cursor
from protocol.epochs.contents import decode_value
from protocol.epochs.course import without_course
from protocol.epochs.journal import result_for_display, shown_state
from protocol.errors import ObjectCorrupt
from protocol.history.withheld import MARK, PLACEHOLDER, is_withheld
from protocol.offline.reader import shown

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping

    from protocol.epochs.sleeping_turns import SleepingQuestion, SleepingTurn

NS_PER_MS: Final = 1_000_000
MARKS_SEARCHED: Final = 1_000
"""How many of the newest steps are searched for the marks of an older page. The ledger has no index of them."""


def cursor(entry: Entry) -> Cursor:
    """The entry's pagination cursor."""
    return Cursor(max(0, entry.claimed_at), entry.token)


def standing(entry: Entry, participant: str, running: Container[str], parked: Mapping[str, Parked]) -> str:
    """An entry's status, as far as one participant can tell. Empty if it is finished and needs no decision.

    Args:
        entry: An entry of the participant's effect ledger.
        participant: This participant's id.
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
    # The step is not running here. So a claim by any process of this participant was interrupted.
    return IN_DOUBT if entry.participant == participant else CLAIMED


class Marks:
    """Applies `protocol.history.withheld` to the ledger. There, a mark covers its agent's steps in one task."""

    def __init__(self, entries: Iterable[Entry]) -> None:
        self._names: dict[tuple[str, str | bytes], set[str]] = {}
        for entry in entries:
            if entry.name.startswith(MARK):
                self._names.setdefault(self._scope_of(entry), set()).add(entry.name)

    @staticmethod
    def _scope_of(entry: Entry) -> tuple[str, str | bytes]:
        return entry.agent, entry.origin or entry.message_id

    def applied_to(self, entry: Entry, stands: str) -> Entry:
        """Return the entry for display. One with a `standing` keeps its values, since it may need a decision."""
        marks = self._names.get(self._scope_of(entry), ())
        if stands or entry.kind is not Kind.STEP or not is_withheld(entry.name, marks):
            return entry
        return msgspec.structs.replace(entry, shown=PLACEHOLDER, result=msgspec.msgpack.encode(PLACEHOLDER))


def shown_effect(entry: Entry, stands: str, turn: Parked | None = None, schema: object = None) -> dict[str, Any]:
    """The JSON document of a step, or of a question in a list of steps.

    Args:
        entry: The ledger's entry.
        stands: The result of `standing`.
        turn: The turn that waits for a decision about it.
        schema: The JSON Schema of the result that this turn expects.
    """
    why = without_course(entry.reason) if turn is None else turn.why or turn.reason
    found: dict[str, Any] = {
        "cursor": str(cursor(entry)),  # its position in the list
        "token": entry.token,  # the step id, used to settle it
        "attempt": attempt_of(entry, turn),  # pass it with a decision, which then applies only to what was shown
        "called_again": entry.releases > 0,  # whether this attempt follows a decision that another did not happen
        "kind": entry.kind.value,  # step or question
        "agent": entry.agent,  # whose step it is
        "task": (entry.origin if turn is None else turn.message.origin) or None,  # its token; null: none is known
        "name": entry.name,  # of the step
        "ordinal": entry.ordinal,  # from 0, among steps of this name in one turn
        "message": entry.message_id.hex(),  # id of the message that the turn handles
        "state": shown_state(entry.state.value),  # claimed, done, failed or released
        "outcome": entry.state.value,  # as state, but result-lost for a failed step that has happened
        # under-way, retrying, in-doubt, diverged, or claimed by another participant; "": it needs no decision
        "standing": stands,
        "arguments": entry.shown,  # as text
        # for display: the call that runs if it is settled as not having happened
        "call": (turn and turn.call) or shown_call(entry.name, entry.shown),
        "claimed_by": entry.participant,  # participant
        "incarnation": entry.incarnation,  # of the claim
        "session": entry.session,  # of the claim
        "claimed_at_ms": entry.claimed_at // NS_PER_MS,  # by the wall clock
        "ended_at_ms": entry.ended_at // NS_PER_MS if entry.ended_at else None,  # null if it is unfinished
        "settled": entry.settled,  # whether an operator supplied the outcome
        "waits": turn is not None,  # whether a turn waits for a decision
        # it is done, but the replay calls another step instead; did_not_happen runs that one
        "left_over": turn is not None and turn.cause == "diverged" and turn.intent.startswith(LEFT_OVER),
        # false if take_recorded is refused, because one call is a saga's compensation and the other undoes nothing
        "can_take_recorded": turn is None or turn.can_take_recorded,
        # unchanged code gives it other values, which POST /v1/blocked-turns/accept can accept for its turn
        "can_accept": turn is not None and bool(turn.code_version),
        # the replay does not reach it; false for a step that it reaches, as with other arguments
        "unmatched": turn is not None and turn.unmatched,
        "gaps": entry.blocking_gaps,  # names of the gaps that alone keep it in doubt; empty for any other step
        "why": why,  # reason of the doubt, or of the failure
        # JSON Schema of the result; null if that is not known
        "result_schema": schema,
    }
    if entry.state is State.DONE:
        found["result"] = _shown(result_for_display(entry.result))
    return found


def shown_asleep(
    agent: str, turn: SleepingTurn, question: SleepingQuestion, participant: str, now: int
) -> dict[str, Any]:
    """`shown_question` for a suspended turn. The ledger may have no entry for the question."""
    message = turn.messages[0]
    entry = Entry(
        token=question.token,
        kind=Kind.QUESTION,
        agent=agent,
        message_id=message.turn_id,
        name="",
        ordinal=0,
        intent=b"",
        shown="",
        payload=question.question,
        participant=participant,
        incarnation=0,
        session=0,
        claim_id=b"",
        claimed_at=question.asked_at,
        origin=message.origin,
    )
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
    """The JSON document of a question.

    Args:
        entry: The ledger's entry.
        waits: Whether a turn here is waiting for the answer.
        expires_in: Seconds until it expires. None if it never does, or that is unknown here.
        input_token: The idempotency key of the waiting turn's input.
        schema: The JSON Schema of the answer that this turn expects.
        resumes: Its turn was interrupted, and has not reached the question again.
    """
    found: dict[str, Any] = {
        "cursor": str(cursor(entry)),  # its position in the list
        "token": entry.token,  # the question id, used to answer it
        "agent": entry.agent,  # the agent that asks
        "task": entry.origin or None,  # its token; null: none is known
        "input_token": input_token or None,  # of the input that it belongs to, while a turn waits
        "question": _shown(entry.payload),  # what it asks
        "answer_schema": schema,  # JSON Schema of an answer; null if that is not known
        "state": shown_state(entry.state.value),  # claimed, done or expired
        "outcome": entry.state.value,  # as state, but withdrawn for an expired question that its turn has taken back
        "standing": OPEN if entry.state is State.CLAIMED else "",  # open, or ""
        "claimed_by": entry.participant,  # participant
        "claimed_at_ms": entry.claimed_at // NS_PER_MS,  # when it was asked
        "ended_at_ms": entry.ended_at // NS_PER_MS if entry.ended_at else None,  # when it was answered
        "waits": waits,  # whether a turn waits for the answer
        "resumes": resumes,  # whether its turn is being replayed after a restart, and has not reached it yet
        "blocked": False,  # whether answers are refused until its turn reaches it again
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
