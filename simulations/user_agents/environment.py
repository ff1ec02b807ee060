"""The external environment of users' agents in one run: sinks, and users who answer questions and settle steps.

Crashes and rollbacks undo nothing here. The users are simulated by the test's ``answer`` and ``settle`` functions.
A `ParticipantProcess` is one process instance of a participant, from its start to its exit or crash.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from participant import DidNotHappen, Happened, TakeRecorded
from participant.sinks.memory import MemorySink
from protocol.errors import SnapshotError, Unsavable, describe
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Sequence

    from participant import Question
    from participant.effects.parked import Parked
    from simulations.cluster.participant import ParticipantProcess

POLL_NS: Final = 200 * MS
"""Interval at which the simulated users poll a participant for questions."""
THINK_NS_MAX: Final = SECOND


class Outside:
    """The sinks and simulated users of one run.

    Args:
        seed: Seeds the users' response times.
        sinks: Names of the sinks.
        answer: Returns the answer to a question; ``...`` leaves it open.
        settle: Returns the outcome of a step that needs a decision; ``...`` leaves its turn parked.
        unsettled: Called with the reason for each turn that stays parked.
    """

    def __init__(
        self,
        seed: int,
        *,
        sinks: Sequence[str],
        answer: Callable[[Question], object] | None,
        settle: Callable[[Parked], object] | None,
        unsettled: Callable[[str], None],
    ) -> None:
        self.sinks = {name: MemorySink(name) for name in sinks}
        self._random = stream(seed, "people")
        self._answer = answer
        self._settle = settle
        self._unsettled = unsettled
        self._answers: dict[tuple[str, str], object] = {}
        """(question id, question) -> answer. If a crash loses an answer, the user gives the same one again."""
        self.may_decide: Callable[[str], bool] = lambda _: True
        """Returns whether the user is ready to decide the question or step with this id."""

    def delivered(self) -> dict[str, list[Any]]:
        """Return the payloads delivered to each sink so far, in order."""
        return {name: sink.values for name, sink in self.sinks.items()}

    def watch(self, process: ParticipantProcess) -> None:
        """Answer the questions of a process for as long as it lives."""
        if self._answer is not None:
            process.later(self._random.below(POLL_NS), self._poll, process, set())

    def parked(self, process: ParticipantProcess, turn: Parked) -> None:
        """Handle a turn that waits for a decision. If its resolver raised, the turn is retried automatically."""
        if self._settle is None or turn.again_at:
            self._unsettled(turn.reason)
        else:
            process.run(self._decide(process, self._settle, turn), name="operator")

    def _poll(self, process: ParticipantProcess, thinking: set[str]) -> None:
        for question in process.participant.questions() if process.member else ():
            if (
                question.token not in thinking
                and self._answers.get(_question_key(question)) is not ...
                and self.may_decide(question.token)
            ):
                thinking.add(question.token)
                process.run(self._reply(process, question, thinking), name="person")
        process.later(POLL_NS, self._poll, process, thinking)

    async def _reply(self, process: ParticipantProcess, question: Question, thinking: set[str]) -> None:
        assert self._answer is not None, "questions are polled only if answer= is set"
        await self._think()
        if _question_key(question) not in self._answers:
            self._answers[_question_key(question)] = _call_user_function(
                "answer", self._answer, question, question.question
            )
        answer = self._answers[_question_key(question)]
        if answer is not ...:
            await _submit("answer", process.participant.answer(question.token, answer), question.question)
        thinking.discard(question.token)

    async def _decide(self, process: ParticipantProcess, settle: Callable[[Parked], object], turn: Parked) -> None:
        await self._think()
        while process.member and any(parked is turn for parked in process.participant.parked):
            if not self.may_decide(turn.token):
                await self._think()
                continue
            decision = _call_user_function("settle", settle, turn, turn.step)
            if decision is ...:
                self._unsettled(turn.reason)
                return
            if not isinstance(decision, Happened | DidNotHappen | TakeRecorded):
                raise Violation(
                    "settle",
                    f"returned {decision!r} for {turn.step!r}; expected Happened(result), DidNotHappen() or ...",
                )
            await _submit("settle", process.participant.settle(turn.token, decision), turn.step)
            await self._think()

    async def _think(self) -> None:
        await asyncio.sleep(log_uniform(self._random, MS, THINK_NS_MAX) / SECOND)


def _question_key(question: Question) -> tuple[str, str]:
    return question.token, repr(question.question)


def _call_user_function(name: str, function: Callable[[Any], object], argument: object, subject: object) -> object:
    try:
        return function(argument)
    except Exception as error:
        raise Violation(name, f"it raised {describe(error)} for {subject!r}") from error


async def _submit(name: str, request: Coroutine[Any, Any, object], about: object) -> None:
    try:
        await request
    except Unsavable as error:
        raise Violation(name, f"the value returned for {about!r} is refused: {error}") from error
    except SnapshotError:
        return  # The process is exiting or the turn was rolled back. A turn that still waits is picked up again.
