"""Decides what a workflow's failed attempt means. `participant.agents.workflows.final_errors` defines the terms.

=============================================  ===================================================================
the function raises                            what happens
=============================================  ===================================================================
a final error, or another because of it        A dead letter at once. Retrying its task needs a confirmation.
an error of its own that it has acted on       Likewise.
a call's error that is not final               The failure policy applies. So a compensation is retried.
a background step's unnoticed error            The failure policy applies. The retry checks that nothing needed it.
an outage outside its steps                    The failure policy applies. A retry sees the final errors again.
another error of its own, after a final error  A dead letter at once. A retry sees the final errors again.
an error of ``ctx`` for wrong arguments        It skips its remaining attempts.
an error for which a saga has compensated      It skips its remaining attempts. A retry sees that error again.
anything else                                  The failure policy applies.
=============================================  ===================================================================

An attempt that gets further than all before it counts as the first.
"""

from __future__ import annotations

import asyncio
import shlex
import sys
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from participant.agents.calls.answers import rejection_in
from participant.agents.calls.errors import is_repairable
from participant.agents.failures.policies import DeadLetter, Retry, Unhandled, is_backpressure
from participant.agents.mailbox.cancelling import CANCELLATION
from participant.agents.replay.ends import is_postponed
from participant.agents.replay.history import LIMIT, PAUSE
from participant.agents.workflows.final_errors import FAILURE_POSITION, FinalErrors, LastFailure, last_failure
from participant.agents.workflows.retry_check import Action, RetryCheck
from participant.legacy.edits.edited_waits import WAIT_KINDS
from participant.legacy.edits.wait_guard import WaitGuard
from participant.runtime.execution.replay.exact import is_final
from participant.runtime.execution.replay.pending import PendingResult
from participant.runtime.execution.replay.supervision import abort
from participant.runtime.execution.steps import given_up
from participant.runtime.execution.workflows.cancelled_child import CancelledChild
from participant.runtime.execution.workflows.child_calls import ChildCalls
from participant.runtime.execution.workflows.compensations import Compensations
from participant.runtime.execution.workflows.publishing import DataPublisher
from participant.runtime.execution.workflows.workflow_timeouts import Timeouts
from protocol.control.alerts import one_line
from protocol.epochs.journal import NEXT_ROUND, FinishedStep
from protocol.errors import LocalProtocolError, describe
from protocol.limits import REASON_CHARS_MAX
from protocol.outages import is_outage

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from participant.agents.context import Context
    from participant.agents.hosting.turn import Turn
    from participant.agents.replay.history import ReplayEvent
    from participant.agents.steps.identity import Fingerprint
    from participant.runtime.execution.replay.call_executor import Work
    from participant.runtime.execution.replay.operation import Operation
    from participant.runtime.execution.replay.run import HandlerRun
    from participant.runtime.execution.workflows.exchanges import Exchanges
    from participant.runtime.execution.workflows.sending import Sender
    from protocol.epochs.journal import Position


class WorkflowRun:
    """The errors, timeouts and children of one run. Its replay history must be loaded, and not yet replayed."""

    def __init__(self, run: HandlerRun, sender: Sender, exchanges: Exchanges) -> None:
        self._run = run
        self._context = context = run.context
        self._sender = sender
        self._history = run.history
        self._attempt = run.attempt
        self._handler_task = run.handler_task
        self._exchanges = exchanges
        self._sequencer = run.sequencer
        self._stall = run.stall
        self._exact = run.exact
        self.compensations = Compensations(run, sys.exception())
        self.has_ended = False
        """Whether the function has ended with a rejection or a cancellation, and only its commit is left."""
        self.retry_check = RetryCheck(run.history)
        self.errors = FinalErrors(run.history, run.attempt.raised, self._is_unretrieved)
        run.attempt.final = self.errors
        self.timeouts = Timeouts(run.history, run.sequencer, exchanges.calls)
        self.guard = WaitGuard(run, exchanges, self.timeouts.deadlines)
        run.sequencer.guard_waits(self.guard)
        self.children = ChildCalls(run, sender, exchanges.calls, self._admit)
        self.data = DataPublisher(run, sender, exchanges)
        self.cancelled: CancelledChild | None = None
        """Set once the function has received a cancellation."""
        self.has_asked_for_round = False
        """Whether the function has called ``ctx.continue_as_new``."""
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
        self.retry_check.end()
        if self._exact is not None:
            self._exact.loaded_script.accept(None)
        self._history.forget(failure.final)
        for position in failure.final:
            self.errors.reopen(position)
            if position[0] == LIMIT:
                self.timeouts.deadlines.restart(position)

    def _is_unretrieved(self, position: Position) -> bool:
        lane = self._attempt.step_lanes.get(position)
        return lane is not None and self._sequencer.children.holds_error(lane)

    def note_call(
        self, description: str, name: str, arguments: Fingerprint | None, run: HandlerRun, *, resumes_wait: bool = False
    ) -> None:
        """Note that the running task starts a step or a call that is an action. `run` may be that of a step."""
        if not resumes_wait:
            self.children.cancel_abandoned()
        is_in_branch = asyncio.current_task() is not self._handler_task()
        if run.step is not None and not run.step.repeatable:
            # A replay does not enter a finished step, so the retry's check counts only the outer action.
            self.errors.note_action(description, is_in_branch=is_in_branch)
        elif not self._admit(description, call=Action(name, arguments), is_in_branch=is_in_branch):
            raise asyncio.CancelledError

    def note_cancellation(self, run: HandlerRun) -> None:
        """Note that the function is about to receive its cancellation."""
        self.cancelled = self.cancelled or CancelledChild(run, self.children, self.timeouts.pending)

    def note_send(self, description: str, content: bytes) -> None:
        """Note that the function sends a message or an output."""
        if (calls := self._context.calls) is not None and calls.never_awaited is not None:
            raise calls.never_awaited
        if self.cancelled is not None:
            self.cancelled.has_sent = True
        self.children.cancel_abandoned()
        if not self._admit(description, content):
            raise asyncio.CancelledError

    def _admit(
        self, description: str, content: bytes = b"", *, call: Action | None = None, is_in_branch: bool = False
    ) -> bool:
        """Note an action, or abort the attempt and return False. The cleanup after a cancellation may always run."""
        if self._run.end is not None and self._run.end.hidden_error is not None:
            return False  # an action would make that error final
        if self.retry_check.admit(description, content, call) or self._is_cancelled():
            self.errors.note_action(description, is_in_branch=is_in_branch)
            return True
        self._fail_retry_check()
        return False

    def _is_cancelled(self) -> bool:
        return self._context.cancelled and not self.retry_check.has_failed

    async def after_retry_check(self, operation: Operation, work: Work) -> object:
        """Run a step. If it has failed in the background, first replay the actions that followed its error."""
        is_held = partial(self.retry_check.holds, operation.position)
        if is_held():
            await self._stall(operation, lambda: not is_held())
        if is_held():
            if not self._is_cancelled():
                self._fail_retry_check()
            raise asyncio.CancelledError
        return await work()

    def _fail_retry_check(self) -> None:
        check = self.retry_check
        assert check.pending is not None, "only a pending check refuses anything"
        if not check.has_failed:
            check.has_failed = True
            abort(self._context, self._handler_task(), Unhandled(check.pending.error))

    def _may_retry(self, final: list[Position]) -> bool:
        """Whether these errors are unnoticed, and this run knows all the actions that have followed them."""
        is_complete = self.retry_check.pending is None and not self._history.ahead
        return is_complete and self.errors.are_unnoticed(final)

    def give_up_branches(self) -> None:
        """Cancel the steps and waits that the function has left behind, as a failed ``gather`` does.

        The last commit awaits what is left. A call continues, since cancelling it would cancel a child.
        """
        self.has_ended = True
        for operation in cast("list[Operation]", [*self._sequencer.calls.values()]):
            if operation.request is None and operation.task is not None:
                operation.task.cancel()

    async def hold_if_unproven(self, error: BaseException | None = None) -> None:
        """Keep an edited wait from ending the function. An error that a retry may fix is left to the failure policy."""
        if self._exact is not None and is_final(self._context, error):
            await self._exact.before("end")
            self.data.flush()  # nothing is left to replay
        if not self.guard.is_unproven:
            return
        if error is not None and rejection_in(error) is None:
            fatal = self._attempt.fatal_events(error, self._history)
            may_pass = bool(fatal) or is_outage(error)
            if may_pass and WAIT_KINDS.isdisjoint(kind for kind, *_ in fatal):
                return
        await self.guard.before_new("end" if error is None else f"raise {type(error).__name__}")

    async def before_end(self) -> None:
        """Wait until the workflow may have an outcome, on which its parent or a client will act."""
        await given_up.wait(self._run)

    def has_returned(self, *, ends_round: bool, follows_round: bool) -> None:
        """Note that the function has returned, so that a pending cancellation may come too late.

        The function can no longer clean up. So a cancellation waits for the next round, if there is one. Otherwise it
        is too late if the workflow has acted, and earlier rounds and replies count as that.
        """
        run = self._run
        run.has_returned = True
        run.ends_round = ends_round
        if ends_round or follows_round or self._sender.replied_after is not None:
            self._hold_cancellation()

    def has_failed(self) -> None:
        """Note that the function has raised an error. A cancellation now would end the run without an outcome."""
        self._hold_cancellation()

    async def flush_after(self, error: BaseException) -> None:
        """Wait until the sends of a function that has raised this error have left.

        After a rollback, an attempt may fail again although its retry was cancelled. It then gets that recorded
        cancellation here, where nothing can clean up. So it fails all the same, and leaves that to the retry.
        """
        context = self._context
        was_cancelled = context.cancelled
        try:
            await self._sender.flush()
        except asyncio.CancelledError:
            is_failure = isinstance(error, Exception) and rejection_in(error) is None
            if was_cancelled or is_postponed(self._run) or not (is_failure and context.cancelled):
                raise
            await self._sender.flush()

    def _hold_cancellation(self) -> None:
        # A run that has ended before its script is about to be held, which only the cancellation would prevent.
        if self._exact is None or not self._exact.is_behind:
            self._run.has_returned = self._run.end_stands = True

    @property
    def needs_retry_before_cancellation(self) -> bool:
        """Whether a failed run cannot be cancelled at its last wait: it has replied since, or a round lacks one."""
        is_later_round = bool(self._context.commit_count)
        return self._sender.replied_after == self._history.at or (is_later_round and not self._history.at)

    async def require_tasks_ended(self) -> None:
        """Let the function's cancelled tasks finish. Any other would be lost with the round's variables."""
        lanes = self._sequencer.children.lanes
        if cancelled := [task for task in lanes.values() if task.cancelling() and not task.done()]:
            await asyncio.wait(cancelled)
        if running := [task for task in lanes.values() if not task.done()]:
            name = getattr(running[0].get_coro(), "__qualname__", running[0].get_name())
            self.mistake = LocalProtocolError(
                f"workflow {self._context.self_id} has returned ctx.continue_as_new(...) while its task {name} is "
                "still running. Await or cancel its tasks first"
            )
            raise self.mistake

    async def record_round_end(self, number: int) -> None:
        """Make a replay after a rollback end this round in the same way, since the next one acts on its arguments.

        The entry is for the turn history. Its ordinal is this round's `number`, from 1.
        """
        context = self._context
        self._history.due = True
        await self._run.store.persist(durable=not context.host.state.logged)
        now = self._exchanges.wall()
        shown = f"with round {number + 1}"
        entry = FinishedStep(context.turn_id, NEXT_ROUND, "", number, "done", b"", "", b"", shown, b"", now, now)
        self._exchanges.write(context.host, entry)

    def has_rejected(self) -> None:
        """Note that the function has raised a rejection. That is its outcome, so a cancellation comes too late."""
        self._run.has_returned = self._run.has_rejected = True

    def watch(self, coroutine: Coroutine[Any, Any, Any], description: str) -> Coroutine[Any, Any, Any]:
        """Have what a method of ``ctx`` returns reported if it is never awaited."""
        return PendingResult(self._context, coroutine, description)

    def retry_resumes_waits(self, error: BaseException) -> bool:
        """Whether a call, a timeout or a task group has caused this error, and the retry is automatic."""
        context = self._context
        policy = context.host.agent.failure
        turn = context.host.turn
        if turn is None or not isinstance(policy, Retry) or context.cancelled:
            return False
        if is_repairable(error) or rejection_in(error) is not None:
            return False
        attempt = 1 if self.has_progressed() else context.attempt + turn.failed_before
        if attempt >= policy.attempts:
            return False
        if fatal := self._attempt.fatal_events(error, self._history):
            final = self.errors.among(fatal)
            return not final or self._may_retry(final)
        is_cause = partial(self._attempt.is_caused_by, error)
        is_final = self.errors.seen() or self.errors.actions_after_own(is_cause) or is_cause(self.mistake)
        return isinstance(error, ExceptionGroup) and not is_final

    def has_progressed(self) -> bool:
        """Whether this attempt has got further than all failed ones."""
        return self._progress() > self._last_failure.progress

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
            own_error = "" if final else _summary(error)
            failure = LastFailure(failure.progress, tuple(final), actions, history.failures, own_error=own_error)
            if not _is_cancelled(self._context):  # `task retry` refuses it, and its cleanup needs no confirmation
                turn.failure_note = _how_to_confirm(self._context, actions)
        if failure != self._last_failure:
            self._exchanges.write(self._context.host, failure.to_entry(self._context.turn_id))

    def _choose_policy(self, turn: Turn, error: BaseException) -> tuple[list[Position], str]:
        """Override the turn's failure policy if a retry cannot help, or may do harm.

        Returns:
            The final errors that have ended the attempt, and the actions for which a retry needs a confirmation.
        """
        check = self.retry_check
        if check.has_failed and check.pending is not None:
            return [*check.pending.steps], check.pending.later_actions
        run = self._context.run
        if run is not None and run.sagas is not None and run.sagas.would_recur(error):
            return [], ""  # no confirmation may reopen it, or the block would continue without what it has compensated
        fatal = self._attempt.fatal_events(error, self._history)
        is_cause = partial(self._attempt.is_caused_by, error)
        if final := self.errors.among(fatal):
            actions = self.errors.actions_after(final)
            if not self._may_retry(final):
                turn.policy = DeadLetter()
                return final, actions
            check.require(final, _summary(error), actions)
            for position in final:
                self.errors.reopen(position)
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
    if FAILURE_POSITION not in journal or _is_cancelled(context):
        return
    failure = last_failure([journal[FAILURE_POSITION]])
    can_be_confirmed = bool(context.origin)  # only a task can
    if failure.own_error and can_be_confirmed and not failure.is_confirmed:
        raise Unhandled(f"{failure.own_error}. {_how_to_confirm(context, failure.actions)}")


def _is_cancelled(context: Context) -> bool:
    return CANCELLATION in context.host.journals.get(context.turn_id, {})


def _how_to_confirm(context: Context, actions: str) -> str:
    command = f"cleancut task retry {shlex.quote(context.origin)} --confirm"
    return f"After this error: {actions}. To try what failed again all the same: `{command}`"


def _summary(error: BaseException) -> str:
    return one_line(describe(error), REASON_CHARS_MAX // 2)


def _is_result(event: ReplayEvent) -> bool:
    return not event.error and event.of[0] not in {PAUSE, LIMIT}
