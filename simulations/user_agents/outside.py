"""The world outside of users' agents in one run: sinks, and the people who answer questions and settle steps.

No crash or rollback undoes anything here. People are the functions that the test has given.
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
    from simulations.cluster.participant import ParticipantLife

LOOK_NS: Final = 200 * MS
"""Time between two looks of the people at a participant."""
THINK_NS_MAX: Final = SECOND


class Outside:
    """Sinks and people.

    Args:
        seed: Draws how long people take.
        sinks: Names of the sinks.
        answer: Gives the answer to a question; ``...`` leaves it open.
        settle: Says what became of a step; ``...`` leaves its turn parked.
        unsettled: Is told the reason of each turn that stays parked.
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
        """(token, question) -> what the person has said. If a crash loses an answer, the person says the same again."""
        self.may_decide: Callable[[str], bool] = lambda _: True
        """Whether the person has come to the question or step with this token."""

    def delivered(self) -> dict[str, list[Any]]:
        """Sink -> the payloads that it has taken so far, in order."""
        return {name: sink.values for name, sink in self.sinks.items()}

    def watch(self, life: ParticipantLife) -> None:
        """Answer the questions of a process for as long as it lives."""
        if self._answer is not None:
            life.later(self._random.below(LOOK_NS), self._look, life, set())

    def parked(self, life: ParticipantLife, turn: Parked) -> None:
        """A turn waits for a decision. One whose resolver has raised runs again by itself."""
        if self._settle is None or turn.again_at:
            self._unsettled(turn.reason)
        else:
            life.run(self._decide(life, self._settle, turn), name="operator")

    def _look(self, life: ParticipantLife, thinking: set[str]) -> None:
        for question in life.participant.questions() if life.member else ():
            if (
                question.token not in thinking
                and self._answers.get(_asked(question)) is not ...
                and self.may_decide(question.token)
            ):
                thinking.add(question.token)
                life.run(self._reply(life, question, thinking), name="person")
        life.later(LOOK_NS, self._look, life, thinking)

    async def _reply(self, life: ParticipantLife, question: Question, thinking: set[str]) -> None:
        assert self._answer is not None, "otherwise nobody looks"
        await self._think()
        if _asked(question) not in self._answers:
            self._answers[_asked(question)] = _called("answer", self._answer, question, question.question)
        said = self._answers[_asked(question)]
        if said is not ...:
            await _passed_on("answer", life.participant.answer(question.token, said), question.question)
        thinking.discard(question.token)

    async def _decide(self, life: ParticipantLife, settle: Callable[[Parked], object], turn: Parked) -> None:
        await self._think()
        while life.member and any(each is turn for each in life.participant.parked):
            if not self.may_decide(turn.token):
                await self._think()
                continue
            said = _called("settle", settle, turn, turn.step)
            if said is ...:
                self._unsettled(turn.reason)
                return
            if not isinstance(said, Happened | DidNotHappen | TakeRecorded):
                raise Violation(
                    "settle", f"it gave {said!r} for {turn.step!r}: give Happened(result), DidNotHappen() or ..."
                )
            await _passed_on("settle", life.participant.settle(turn.token, said), turn.step)
            await self._think()

    async def _think(self) -> None:
        await asyncio.sleep(log_uniform(self._random, MS, THINK_NS_MAX) / SECOND)


def _asked(question: Question) -> tuple[str, str]:
    return question.token, repr(question.question)


def _called(name: str, function: Callable[[Any], object], given: object, about: object) -> object:
    try:
        return function(given)
    except Exception as error:
        raise Violation(name, f"it raised {describe(error)} for {about!r}") from error


async def _passed_on(name: str, request: Coroutine[Any, Any, object], about: object) -> None:
    try:
        await request
    except Unsavable as error:
        raise Violation(name, f"what it gave for {about!r} is refused: {error}") from error
    except SnapshotError:
        return  # the process ends, or the turn was rolled back; whoever still waits is seen again
