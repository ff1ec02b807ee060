"""Says what an attempt forgets of its trail when it fails. Otherwise the retry would only repeat the failure.

Rules:
    * It forgets the error or time limit that has ended it.
    * It forgets each other one that it has caught, unless a later call *rests* on it: one that has finished, or may have done
      something that must not be done twice. If the first bank is down and the second may have paid, the first is not asked again.
    * The error of a step stays if nobody could tell whether to try that again. The retry would be parked there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.history import LIMIT, PAUSE
from participant.agents.steps.rules import NotDone, StepFailed
from protocol.calls import CALL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from participant.agents.replay.history import Sight, Trail
    from participant.agents.steps.rules import StepCall
    from protocol.epochs.journal import Position

_CAUSES_MAX: Final = 16


class Attempt:
    """What has become of the calls of one run. They are numbered from 1, in the order in which they began."""

    def __init__(self) -> None:
        self.raised: list[tuple[Exception, Position]] = []
        """The errors that the handler has got."""
        self._rests = 0
        """The number of the newest call that rests on what came before it."""
        self._may_retry: set[Position] = set()
        self._failed: dict[Position, int] = {}
        """Steps that have ended without a result, with their numbers."""

    def rests(self, number: int) -> None:
        """This call has finished, or a person or another agent may have acted on it."""
        self._rests = max(self._rests, number)

    def has_no_result(self, step: StepCall, of: Position, number: int, error: Exception | None) -> None:
        """A step has raised this error. None: it was given up, or still runs."""
        if isinstance(error, StepFailed):
            self._failed[of] = number
            return
        if step.has_steps or not (step.harmless or isinstance(error, NotDone)):
            self.rests(number)
        if step.idempotent or step.resolve is not None or isinstance(error, NotDone):
            self._may_retry.add(of)

    def forgets(
        self, error: BaseException, trail: Trail, calls: int, *, again: bool, behind: bool
    ) -> Callable[[Sight], bool]:
        """Which sights go, now that the attempt has failed.

        Args:
            error: With which it has.
            trail: As far as the run has come.
            calls: How many it has begun.
            again: It has failed in this way before, or will not be tried again by itself. The handler may have made an error of
                its own of one that it had caught, so all go that it has seen after its last call.
            behind: It has not come to all steps of an earlier run, and these rest on what it has seen.
        """
        raised = {id(each): of for each, of in self.raised}
        causes = list(_causes(error, raised, _CAUSES_MAX))
        ending = {raised[id(each)] for each in causes if id(each) in raised}
        if any(isinstance(each, TimeoutError) and id(each) not in raised for each in causes):
            ending.update([sight.of for sight in trail.sights[: trail.at] if sight.of[0] == LIMIT][-1:])
        # A step that has failed is finished, too. But the one that has ended this attempt would only end the next one.
        rests = max([self._rests, *(number for of, number in self._failed.items() if of not in ending)])

        def forget(sight: Sight) -> bool:
            last, ended = sight.begun >= calls and not trail.ahead, sight.of in ending
            idle = last or (sight.begun >= rests and not (behind or trail.ahead))
            if sight.of[0] == CALL:
                # A handler that has made up for a call's error, with a refund for instance, must not succeed later.
                return bool(sight.error) and last and (ended or again)
            if sight.of[0] in {PAUSE, LIMIT}:
                return ended or (idle and (sight.of[0] == LIMIT or not sight.raced or again))
            return ended or (bool(sight.error) and ((idle and sight.of in self._may_retry) or (last and again)))

        return forget


def _causes(error: BaseException | None, of_calls: dict[int, Position], depth: int) -> Iterator[BaseException]:
    """An error and what has led to it. What was being handled when a call failed has not: the call was the fallback."""
    if error is None or not depth:
        return
    yield error
    if id(error) not in of_calls:
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for each in (error.__cause__ or error.__context__, *members):
            yield from _causes(each, of_calls, depth - 1)
