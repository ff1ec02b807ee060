"""Decides which events a failed attempt drops from its replay history, so that the retry does not replay the failure.

Rules:
    * The error or timeout that ended the attempt is dropped.
    * Errors and timeouts that the handler caught are dropped too, unless a later call depends on them: one that
      finished, or may have had a non-repeatable effect. If the first bank was down and the second may have paid, the
      first is not tried again.
    * A step's error is kept if it is unknown whether the step is safe to retry. The retry would otherwise be parked
      there until an operator decides.
    * If an awaited task has failed or timed out, the waits on which no later call depends are dropped. Another wait
      for a task is no such call.
    * If a node or a tool is interrupted just after it got an error, that error is dropped. Otherwise two parallel ones
      take turns: one replays its error, and so interrupts the other, which has just got a new one.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.replay.binding import Moment
from participant.agents.replay.history import LIMIT, PAUSE
from participant.agents.steps.rules import NotDone, StepFailed
from protocol.calls import CALL

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterator

    from participant.agents.replay.history import ReplayEvent, ReplayHistory
    from participant.agents.replay.unreached import Unreached
    from participant.agents.steps.rules import StepCall
    from protocol.epochs.journal import Position

_CAUSES_MAX: Final = 16


class Attempt:
    """Tracks the outcomes of the calls in one run of a handler. Calls are numbered from 1 in start order."""

    def __init__(self) -> None:
        self.raised: list[tuple[Exception, Position]] = []
        """The errors delivered to the handler, with the positions of their calls."""
        self.step_lanes: dict[Position, str] = {}
        """For each step's error that is a replay event, the lane that has received it."""
        self.final: Container[Position] = ()
        """The errors that every retry replays (`participant.agents.workflows.final_errors`, or those of a saga)."""
        self.task_waits: dict[Position, int] = {}
        """The calls of ``ctx.wait_task``, with their numbers."""
        self.saw_failed_task = False
        self._pinned = 0
        """The number of the latest call that depends on the events before it, and so pins them in the history."""
        self._may_retry: set[Position] = set()
        self._failed: dict[Position, int] = {}
        """Steps that have ended without a result, with their numbers."""

    def pin(self, number: int) -> None:
        """Pin the events before this call, because it finished or a person or another agent may have acted on it."""
        self._pinned = max(self._pinned, number)

    def record_no_result(self, step: StepCall, position: Position, number: int, error: Exception | None) -> None:
        """Record that a step raised `error`, or was abandoned or is still running if `error` is None."""
        if isinstance(error, StepFailed):
            self._failed[position] = number
            return
        if step.has_steps or not (step.harmless or isinstance(error, NotDone)):
            self.pin(number)
        if step.idempotent or step.resolve is not None or step.only_runs_agents or isinstance(error, NotDone):
            self._may_retry.add(position)

    def unanswered_errors(self, history: ReplayHistory, calls: int) -> set[Position]:
        """Return the steps that may be retried, and after whose errors the run has started none of its `calls`."""
        if history.ahead:
            return set()  # an earlier run has gone on
        errors = (event for event in history.events if event.error and event.begun >= calls)
        return {event.of for event in errors if event.of in self._may_retry}

    def fatal_events(self, error: BaseException, history: ReplayHistory) -> set[Position]:
        """Return the calls and the timeout that have caused the error which ends the attempt."""
        raised = {id(exception): position for exception, position in self.raised}
        causes = list(_causes(error, raised, _CAUSES_MAX))
        fatal = {raised[id(cause)] for cause in causes if id(cause) in raised}
        if any(isinstance(cause, TimeoutError) and id(cause) not in raised for cause in causes):
            fatal.update([event.of for event in history.events[: history.at] if event.of[0] == LIMIT][-1:])
        return fatal

    def is_caused_by(self, error: BaseException, suspect: BaseException | None) -> bool:
        """Whether an error is this one, or follows from it without a call in between."""
        raised = {id(exception): position for exception, position in self.raised}
        return any(cause is suspect for cause in _causes(error, raised, _CAUSES_MAX))

    def drop_filter(
        self, error: BaseException, unreached: Unreached, calls: int, *, is_permanent: bool
    ) -> Callable[[ReplayEvent], bool]:
        """Return a predicate that selects the replay events to drop.

        Args:
            error: The error that ended the attempt.
            unreached: The turn's records, as the run has left them.
            calls: The number of calls that the run started.
            is_permanent: There will be no automatic retry.
        """
        past = unreached.past
        history = past.history
        made_no_progress = history.at <= past.earlier.event_count
        # A stuck handler may have converted a caught error into its own, so the errors after its last call go.
        is_stuck = is_permanent or made_no_progress
        # The steps of an earlier run that this one has not reached depend on the events so far.
        steps_left = unreached.steps(Moment.FAILURE)
        has_steps_left = any(past.matcher.may_reach(record, history.calls, past.is_current) for record in steps_left)
        fatal = self.fatal_events(error, history)
        # A failed step also pins earlier events, except the one that ended this attempt: it would end the next too.
        pinned = max([self._pinned, *(number for position, number in self._failed.items() if position not in fatal)])
        has_failed_wait = any(event.error for event in history.events if event.of in self.task_waits)
        repeated_waits = self.task_waits if self.saw_failed_task or has_failed_wait else {}
        wait_numbers = set(self.task_waits.values())
        last_action = next((number for number in range(calls, 0, -1) if number not in wait_numbers), 0)
        # A run that fails in the middle of its replay does not know which later calls depend on an event.
        has_replayed_all = not history.ahead
        knows_all_calls = has_replayed_all and not has_steps_left

        def should_drop(event: ReplayEvent) -> bool:
            if event.of in self.final:
                return False
            kind = event.of[0]
            is_fatal = event.of in fatal
            follows_last_call = has_replayed_all and event.begun >= calls
            if kind == CALL:
                # A handler that has compensated for a call's error, say with a refund, must not succeed later.
                return bool(event.error) and follows_last_call and (is_fatal or is_stuck)
            if is_fatal:
                return True
            is_unpinned = follows_last_call or (knows_all_calls and event.begun >= pinned)
            if event.of in repeated_waits:
                return is_unpinned or (has_replayed_all and event.begun >= last_action)
            if kind == LIMIT:
                return is_unpinned
            if kind == PAUSE:
                return is_unpinned and (is_stuck or not event.raced)  # a race keeps its winner while retries may help
            if not event.error:
                return False
            if is_unpinned and event.of in self._may_retry:
                return True
            return follows_last_call and is_stuck  # the handler may have turned it into an error of its own

        return should_drop


def _causes(error: BaseException | None, call_errors: dict[int, Position], depth: int) -> Iterator[BaseException]:
    """Yield an error and its causes. Stops at a call's error: that call was the fallback for its ``__context__``."""
    if error is None or not depth:
        return
    yield error
    if id(error) not in call_errors:
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for cause in (error.__cause__ or error.__context__, *members):
            yield from _causes(cause, call_errors, depth - 1)
