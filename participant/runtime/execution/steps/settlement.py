"""Operator actions on the effect ledger: list and answer questions, and settle steps that block their turn."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Any, TypeAlias, assert_never

from participant.agents.hosting.host import AgentHost, WaitingQuestion
from participant.agents.steps.rules import PLAIN, DidNotHappen
from participant.effects.entries import LEFT_OVER, UNANSWERED, Entry, State, declined, plain_name
from participant.effects.ledger import Claimed
from participant.effects.parked import Parked, is_about
from protocol.epochs.course import PROGRAM, SETTLED
from protocol.errors import Refused
from protocol.json_struct import FrozenJsonStruct
from protocol.plain import Plain

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from participant.runtime.execution.steps.runner import StepRunner
    from participant.state.encoding.schema import Schema
    from protocol.epochs.sleeping_turns import SleepingTurn


class AnswerResult(Enum):
    """The result of answering a question."""

    TAKEN = "taken"
    DUPLICATE = "duplicate"
    """The question was answered before, and that answer counts."""
    LATE = "late"
    """The question had expired."""


class Happened(Plain, frozen=True):
    """Settles a step: it happened, and this is what it returned."""

    result: Any = None


class TakeRecorded(Plain, frozen=True):
    """Settles a step that has diverged: use its recorded result despite the new arguments."""


Settlement: TypeAlias = Happened | DidNotHappen | TakeRecorded


class Question(Plain, FrozenJsonStruct, frozen=True, kw_only=True):
    """A question that nobody has answered yet."""

    agent: str
    token: str
    question: Any
    asked_for: float
    """Seconds since the question was asked here, or since the last restore if it is older."""
    expires_in: float | None
    """Seconds until it expires, or None if it never does."""
    input_token: str = ""
    """`Context.input_token` of the turn that asks."""

    @classmethod
    def of(cls, agent: str, question: WaitingQuestion, now: int, input_token: str = "") -> Question:
        """Build the public view of a waiting question."""
        return cls(
            agent=agent,
            token=question.token,
            input_token=input_token,
            question=PLAIN.decode(question.question),
            asked_for=(now - question.at) / 1e9,
            expires_in=None if question.deadline is None else max(0, question.deadline - now) / 1e9,
        )


def questions_of(agent: str, turn: SleepingTurn, now: int) -> Iterator[Question]:
    """Yield the open questions of a suspended turn."""
    for saved in turn.questions:
        question = WaitingQuestion(saved.token, b"", 0, saved.question, saved.deadline, None, saved.at)
        yield Question.of(agent, question, now, turn.messages[0].token)


def interrupted_questions(steps: StepRunner | None, agent: str) -> Iterator[Question]:
    """The open questions that replayed turns have not reached yet; with `agent`, only that one's."""
    if steps is None:
        return
    for entry, input_token in steps.questions.interrupted.pending():
        asker = entry.assignments[-1].agent
        if agent in {"", asker}:
            yield Question(
                agent=asker,
                token=entry.token,
                question=PLAIN.decode(entry.payload),
                asked_for=0.0,
                expires_in=None,
                input_token=input_token,
            )


def input_token_of(host: AgentHost, question: WaitingQuestion) -> str:
    """Return the idempotency key of the input that led to a question."""
    return next((message.token for message, _ in host.unhandled() if message.turn_id == question.message_id), "")


async def answer(steps: StepRunner, token: str, value: object) -> AnswerResult:
    """Answer a question on behalf of the program. Implements `Participant.answer`."""
    before = await steps.questions.answer(token, value, PROGRAM)
    if before is None:
        return AnswerResult.TAKEN
    return AnswerResult.LATE if before.state in UNANSWERED else AnswerResult.DUPLICATE


async def settle(
    steps: StepRunner,
    hosts: Iterable[AgentHost],
    token: str,
    settlement: Settlement,
    by: str = PROGRAM,
    *,
    attempt: str = "",
) -> Entry:
    """Record a decision on a step that is in doubt, has diverged or is unmatched. Implements `Participant.settle`."""
    seen = await steps.entry(token) if attempt else None
    host = next((host for host in hosts if host.parked is not None and host.parked.token == token), None)
    parked = None if host is None else host.parked
    if seen is not None and not is_about(attempt, seen, parked):
        raise _other_attempt(token)
    claim_id = None if seen is None else seen.claim_id

    async def accept(turn: Parked, intent: bytes, decision: str) -> Entry:
        entry = (await steps.decisions.accept(token, intent)).entry
        if host is not None and host.history is not None and host.parked is turn:
            host.history.decided(host, turn.message, SETTLED, by, f"step {plain_name(turn.step)}: {decision}")
        return entry

    match settlement:
        case Happened(result=result):
            response = await steps.decisions.settle(
                token, State.DONE, result, result_type(steps, token, parked), by=by, claim_id=claim_id
            )
        case DidNotHappen() if (
            parked is not None and parked.cause == "diverged" and parked.intent.startswith(LEFT_OVER)
        ):
            return await accept(parked, declined(parked.intent), "the turn goes on without it")
        case DidNotHappen():
            response = await steps.decisions.settle(token, State.RELEASED, by=by, claim_id=claim_id)
        case TakeRecorded():
            if parked is None:
                raise Refused("not-parked", f"no turn is parked on step {token[:64]!a}; see `cleancut steps list`")
            if not parked.can_take_recorded:
                raise Refused("no-result", f"{parked.call} cannot take the result of that step. {parked.reason}")
            return await accept(parked, parked.intent, "its recorded result is taken")
        case _:
            assert_never(settlement)
    if claim_id not in {None, response.entry.claim_id}:
        raise _other_attempt(token)
    if not isinstance(response, Claimed) and response.entry.state is State.CLAIMED:
        raise Refused("not-settled", f"step {token[:64]!a} is still running")
    return response.entry


def result_type(steps: StepRunner, token: str, parked: Parked | None) -> Schema | None:
    """The type of a step's result, if this process knows it. `parked` is the turn that waits for the step."""
    return steps.result_types.get(token) if parked is None else parked.result


def _other_attempt(token: str) -> Refused:
    return Refused(
        "other-attempt",
        f"this decision is about an earlier attempt of step {token[:64]}. It has been called again since, or its turn "
        "now wants something else, so check it again",
    )
