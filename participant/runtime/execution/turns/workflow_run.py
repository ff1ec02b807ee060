"""Decides what a workflow's failed attempt means. `participant.agents.exchanges.final_errors` defines the terms.

=============================================  ===================================================================
the function raises                            what happens
=============================================  ===================================================================
a final error, or another because of it        A dead letter at once. Retrying its task needs a confirmation.
an error of its own that it has acted on       Likewise.
a call's error that is not final               The failure policy applies. So a compensation is retried.
an outage outside its steps                    The failure policy applies. A retry sees the final errors again.
another error of its own, after a final error  A dead letter at once. A retry sees the final errors again.
an error of ``ctx`` for wrong arguments        It skips its remaining attempts.
anything else                                  The failure policy applies.
=============================================  ===================================================================

An attempt that gets further than all before it counts as the first.
"""

from __future__ import annotations

import asyncio
import shlex
from functools import partial
from typing import TYPE_CHECKING, Any

from participant.agents.calls.answers import rejection_in
from participant.agents.calls.errors import is_repairable
from participant.agents.exchanges.final_errors import FAILURE_POSITION, FinalErrors, LastFailure, last_failure
from participant.agents.failures.policies import DeadLetter, Retry, Unhandled, is_backpressure
from participant.agents.hosting.cancelling import CANCELLATION
from participant.agents.replay.history import LIMIT, PAUSE
from participant.runtime.execution.replay.pending import WatchedResult
from participant.runtime.execution.turns.child_calls import ChildCalls
from participant.runtime.execution.turns.workflow_timeouts import Timeouts
from protocol.control.alerts import one_line
from protocol.errors import describe
from protocol.limits import REASON_CHARS_MAX
from protocol.outages import is_outage

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from participant.agents.context import Context
    from participant.agents.hosting.turn import Turn
    from participant.agents.replay.history import ReplayEvent
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.turns.exchanges import Exchanges
    from participant.runtime.execution.turns.sending import Sender
    from protocol.epochs.journal import Position


class WorkflowRun:
    """The errors, timeouts and children of one run. Its replay history must be loaded, and not yet replayed."""

    def __init__(self, run: HandlerRun, sender: Sender, exchanges: Exchanges) -> None:
        self._context = context = run.context
        self._history = run.history
        self._attempt = run.attempt
        self._handler_task = run.handler_task
        self._exchanges = exchanges
        self.errors = FinalErrors(run.history, run.attempt.raised)
        run.attempt.final = self.errors
        self.timeouts = Timeouts(run.history, run.sequencer, exchanges.calls)
        self.children = ChildCalls(run, sender, exchanges.calls, self.errors)
        self.mistake: Exception | None = None
        """The latest error of ``ctx`` for wrong arguments."""
        self._last_failure = last_failure(context.host.journals.get(context.turn_id, {}).values())
        if self._last_failure.is_confirmed:
            self._reopen(self._last_failure)

    def _reopen(self, failure: LastFailure) -> None:
        # The confirmation stays in the journal, and must not apply to an error that the retry gets.
        key = b"cleancut confirmed %d" % failure.number
        if key in self._history.reads:
            return
        self._history.record_read(key, b"")
        self._history.forget(failure.final)
        for position in failure.final:
            self.errors.reopen(position)
            if position[0] == LIMIT:
                self.timeouts.deadlines.restart(position)

    def note_call(self, description: str) -> None:
        """Note that the running task starts a step or a call that is an action."""
        self.children.cancel_abandoned()
        self.errors.note_action(description, is_in_branch=asyncio.current_task() is not self._handler_task())

    def watch(self, coroutine: Coroutine[Any, Any, Any], description: str) -> Coroutine[Any, Any, Any]:
        """Have what a method of ``ctx`` returns reported if it is never awaited."""
        return WatchedResult.of(self._context, coroutine, description)

    def retry_resumes_waits(self, error: BaseException) -> bool:
        """Whether a call or a task group has failed with this error, and the attempt is retried automatically."""
        context = self._context
        policy = context.host.agent.failure
        turn = context.host.turn
        if turn is None or not isinstance(policy, Retry) or context.cancelled:
            return False
        if is_repairable(error) or rejection_in(error) is not None:
            return False
        has_progressed = self._progress() > self._last_failure.progress
        attempt = 1 if has_progressed else context.attempt + turn.failed_before
        if attempt >= policy.attempts:
            return False
        if fatal := self._attempt.fatal_events(error, self._history):
            is_timeout = any(position[0] == LIMIT for position in fatal)
            return not is_timeout and not self.errors.among(fatal)
        is_cause = partial(self._attempt.is_caused_by, error)
        is_final = self.errors.seen() or self.errors.actions_after_own(is_cause) or is_cause(self.mistake)
        return isinstance(error, ExceptionGroup) and not is_final

    def _progress(self) -> int:
        return sum(map(_is_result, self._history.events[: self._history.at]))

    def attempt_failed(self, turn: Turn, error: BaseException) -> None:
        """Apply the table above, before the failure policy is consulted."""
        history = self._history
        self.timeouts.attempt_failed()
        progress = self._progress()
        if progress > self._last_failure.progress:
            turn.restart_count()
        final, actions = ([], "") if is_backpressure(error) else self._choose_policy(turn, error)
        failure = LastFailure(max(progress, self._last_failure.progress))
        if actions:
            own_error = "" if final else one_line(describe(error), REASON_CHARS_MAX // 2)
            failure = LastFailure(failure.progress, tuple(final), actions, history.failures, own_error=own_error)
            turn.failure_note = _how_to_confirm(self._context, actions)
        if failure != self._last_failure:
            self._exchanges.write(self._context.host, failure.to_entry(self._context.turn_id))

    def _choose_policy(self, turn: Turn, error: BaseException) -> tuple[list[Position], str]:
        """Override the turn's failure policy if a retry cannot help, or may do harm.

        Returns:
            The final errors that have ended the attempt, and the actions for which a retry needs a confirmation.
        """
        fatal = self._attempt.fatal_events(error, self._history)
        is_cause = partial(self._attempt.is_caused_by, error)
        if final := self.errors.among(fatal):
            turn.policy = DeadLetter()
            return final, self.errors.actions_after(final)
        is_own = not fatal
        if is_own and (actions := self.errors.actions_after_own(is_cause)):
            turn.policy = DeadLetter()
            return [], actions
        policy = self._context.host.agent.failure
        would_recur = is_own and not is_outage(error)
        if would_recur and (handled := self.errors.seen()):
            turn.policy = DeadLetter()
            actions = self.errors.actions_after(handled)
            turn.failure_note = f"A retry sees an earlier error again, because after that error: {actions}"
        elif isinstance(policy, Retry) and is_cause(self.mistake):
            turn.policy = policy.then
        return [], ""

    def drop_events(self, should_drop: Callable[[ReplayEvent], bool], *, permanent: bool) -> None:
        """Record a failed attempt. Of the events that an agent would drop, keep those that must happen again."""

        def drops(event: ReplayEvent) -> bool:
            is_passed_deadline = event.of in self.timeouts.passed and not permanent
            return should_drop(event) and event.of not in self.errors and not is_passed_deadline

        for event in self._history.events[: self._history.at]:
            if event.of[0] == LIMIT and drops(event):
                self.timeouts.deadlines.restart(event.of)
        self._history.failed(drops)


def refuse_unconfirmed_retry(context: Context) -> None:
    """Fail again with the function's own error, if it has acted on that. A replay may not raise it again."""
    journal = context.host.journals.get(context.turn_id, {})
    if FAILURE_POSITION not in journal or CANCELLATION in journal:
        return
    failure = last_failure([journal[FAILURE_POSITION]])
    can_be_confirmed = bool(context.origin)  # only a task can
    if failure.own_error and can_be_confirmed and not failure.is_confirmed:
        raise Unhandled(f"{failure.own_error}. {_how_to_confirm(context, failure.actions)}")


def _how_to_confirm(context: Context, actions: str) -> str:
    command = f"cleancut task retry {shlex.quote(context.origin)} --confirm"
    return f"After this error: {actions}. To try what failed again all the same: `{command}`"


def _is_result(event: ReplayEvent) -> bool:
    return not event.error and event.of[0] not in {PAUSE, LIMIT}
