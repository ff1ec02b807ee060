"""Ends messages that were cancelled, or rejected by their handler or an operator.

A cancellation request *marks* a message (`participant.agents.mailbox.cancelling`). A marked message is dropped
immediately if no turn has done anything for it. Otherwise its handler receives the cancellation, so that it can clean
up (`participant.runtime.execution.replay.cancellation`). The turn log records a cancelled or rejected message as a turn
that changed nothing, and sent only the reply to its caller.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from participant.agents.calls.answers import rejection, rejection_in, signal
from participant.agents.calls.changes import has_committed_changes, has_written_off
from participant.agents.calls.errors import REPAIRABLE, UNTOUCHED, Rejected, is_repairable
from participant.agents.endings import dropped_turns, half_done
from participant.agents.failures.policies import with_note
from participant.agents.hosting.turn import Turn, TurnResult
from participant.agents.mailbox.cancelling import (
    CANCELLATION,
    ended_by,
    has_cleaned_up,
    is_due,
    later_turns,
    mark_of,
    why_left_out,
)
from participant.agents.persistence.logged_state import committed_state
from participant.agents.replay.before_commit import BEFORE_COMMIT, entry_of
from participant.agents.replay.ends import parking_of
from participant.agents.replay.events import QuestionsVoided
from participant.agents.steps.rules import TurnEnd
from participant.agents.steps.side_effects import advise_giving_up
from participant.agents.workflows.replies import open_requests, open_requests_at, unanswered
from participant.logs.turns.writer import Committed
from participant.runtime.execution.replay.resumed_cleanup import ResumedCleanup
from participant.runtime.execution.replay.run import run_of
from protocol import checks
from protocol.calls import ANSWER_TYPE, CANCELLED, CHAT_PREFIX, REJECTED, Answer
from protocol.envelope import OUTSIDE, Envelope
from protocol.epochs.journal import REPLAY_HISTORY, FinishedStep
from protocol.errors import describe

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import Delivery
    from participant.runtime.execution.scheduling.blocking import BlockingTurns
    from participant.runtime.execution.steps.runner import StepRunner
    from participant.workflows.agent import WorkflowAgent

log = logging.getLogger("cleancut.participant.turns")


class Canceller:
    """The cancelled messages of one participant.

    Args:
        steps: The step runner, or None if there is no effect ledger.
        threads: Runs blocking handlers.
        ended: Called with each message that was removed from its mailbox, and its size.
        flush: Logs those removals, and sends their answers.
        can_notify: Whether a signal can get to an agent.
    """

    def __init__(
        self,
        steps: StepRunner | None,
        threads: BlockingTurns,
        ended: Callable[[Committed, int], None],
        flush: Callable[[], None],
        can_notify: Callable[[str], bool],
    ) -> None:
        self._can_notify = can_notify
        self._flush = flush
        self._steps = steps
        self._threads = threads
        self._ended = ended
        self.marked: dict[AgentHost, None] = {}
        """Agents for which `sweep` is due."""
        self.count = self.rejected = 0

    def requested(self, host: AgentHost) -> None:
        """Handle a cancellation request. This may run inside the state machine, so it must not send anything."""
        self.marked[host] = None
        if host.turn is not None and is_due(host, host.turn.envelope):
            self._cancel(host.turn)

    def apply_pending(self, turn: Turn) -> None:
        """Apply a pending cancellation to a turn that is starting, has just got its task, or follows a commit.

        Raises:
            asyncio.CancelledError: The message is marked, and its handler is synchronous.
        """
        if is_due(turn.context.host, turn.envelope):
            self._cancel(turn)
            if not turn.may_await and turn.task is None:
                raise asyncio.CancelledError

    def _cancel(self, turn: Turn) -> None:
        run = run_of(turn.context)
        if turn.task is not None:
            run.sequencer.add_task(turn.task)
            if turn.context.host.questions:
                run.sequencer.report(QuestionsVoided())
        host = turn.context.host
        if ended_by(host, turn.envelope) is not None:
            self.marked[host] = None  # the sweep interrupts it
        if run.cancelling.event is None and has_cleaned_up(host, turn.envelope):
            run.restarted = ResumedCleanup(entry_of(host, turn.envelope.turn_id))
            run.cancelling.request(seen=True)
        else:
            run.cancelling.request()
        if turn.task is not None and isinstance(run.restarted, ResumedCleanup):
            run.restarted.set_deadline(run)
        if self._steps is not None and self._steps.gate.controls is not None:
            self._steps.gate.review_soon()  # a paused turn receives nothing until it leaves the gate

    def interrupt(self, context: Context) -> None:
        """Raise `asyncio.CancelledError` in a handler, and withdraw its questions."""
        host = context.host
        run = run_of(context)
        if run.workflow is not None:
            run.workflow.note_cancellation(run)
        # If an earlier run started its cleanup, open questions may belong to that. The others are withdrawn when their
        # waits are cancelled.
        if run.cancelling.event is not None and not run.cancelling.event.was_seen:
            self._withdraw(host, context.turn_id)
        assert host.turn is not None and host.turn.task is not None, "the turn is awaiting"  # noqa: PT018 - not a test
        if not self._threads.interrupt(host, run.sequencer.children):
            host.turn.task.cancel()

    def _withdraw(self, host: AgentHost, turn: bytes) -> None:
        if self._steps is not None:
            self._steps.questions.withdraw_all(host, turn, self._steps.histories.earlier(host, turn) or ())

    def sweep(self, host: AgentHost) -> None:
        """Drop the marked messages in a mailbox, and unblock those whose handlers may need to clean up."""
        if host.stored_snapshot is not None or host.in_lifecycle_turn or host.lacks_code:
            return  # they are checked when they reach the head of the mailbox
        running = None if host.turn is None else host.turn.envelope.id
        if running is None and host.mailbox and mark_of(host, host.mailbox[0][0]):
            host.parked = None
            host.wait_until = 0
        marked = [queued for queued in host.unhandled() if queued[0].id != running and mark_of(host, queued[0])]
        host.retries.end_backoff_of({message.id for message, _ in marked})
        if host.undo is not None and not host.stopped and host.mailbox and mark_of(host, host.mailbox[0][0]):
            return  # each message gets its undo record when it reaches the head
        failed = {message.id for message, _ in host.retries.failed()}
        self.drop(
            host, [queued for queued in marked if queued[0].id not in failed and self.has_run(host, queued[0]) is False]
        )

    def has_run(self, host: AgentHost, message: Envelope) -> bool | None:
        """Whether a marked message has left anything to clean up. None while the effect ledger is loading."""
        turn = message.turn_id
        has_question = any(question.message_id == turn for question in host.questions.values())
        has_committed = message.commits and not has_cleaned_up(host, message)
        has_records = bool(host.journals[turn].keys() - {CANCELLATION, BEFORE_COMMIT})
        if has_question or has_records or has_committed or not is_due(host, message):
            return True
        if self._steps is None:
            return False
        earlier = self._steps.histories.earlier
        if (entries := earlier(host, turn)) is None:
            return None
        return bool(entries) or any(earlier(host, later) for later in later_turns(host, message))

    def has_started(self, host: AgentHost, message: Envelope) -> bool | None:
        """Whether an earlier run of a message has left anything to replay. None while the effect ledger is loading."""
        turn = message.turn_id
        has_question = any(question.message_id == turn for question in host.questions.values())
        if message.commits or has_question or host.journals.get(turn):
            return True
        entries = [] if self._steps is None else self._steps.histories.earlier(host, turn)
        return None if entries is None else bool(entries)

    def has_request_started(self, host: AgentHost, request_id: bytes) -> bool | None:
        """Whether any turn has run for a request. None if it is not here, or the effect ledger is loading."""
        request = next((message for message, _ in host.unhandled() if message.id == request_id), None)
        if request is None and any(received.id == request_id for received in open_requests_at(host)):
            return True
        if request is None or host.stored_snapshot is not None:
            return None
        is_next = bool(host.mailbox) and host.mailbox[0][0] is request
        has_failed = any(message is request for message, _ in host.retries.failed())
        return is_next or has_failed or self.has_started(host, request)

    def reject_unstarted(self, host: AgentHost, request_id: bytes, rejected: Rejected) -> None:
        """Remove a request for which `has_request_started` is False, and answer it with this error.

        Its caller will send it again under the same id, so it keeps its place in the replay after a rollback.
        """
        delivery = next(queued for queued in host.unhandled() if queued[0].id == request_id)
        others = [queued for queued in host.mailbox if queued is not delivery]
        host.mailbox.clear()
        host.mailbox.extend(others)
        host.retries.discard({request_id})
        self._end(host, delivery, (), rejected, first=False, returns=True)
        self._flush()  # no slice of turns follows, and a cut must not find the request gone without its answer

    def drop(self, host: AgentHost, messages: list[Delivery]) -> None:
        """Remove cancelled or skipped messages that have no running turn."""
        dropped_ids = {message.id for message, _ in messages}
        first = len(dropped_ids) == 1 and bool(host.mailbox) and host.mailbox[0][0].id in dropped_ids
        if first:
            host.mailbox.popleft()
        elif dropped_ids:
            others = [queued for queued in host.mailbox if queued[0].id not in dropped_ids]
            host.mailbox.clear()
            host.mailbox.extend(others)
            host.retries.discard(dropped_ids)
        for delivery in messages:
            turn_id = delivery[0].turn_id
            steps = tuple(host.journals.get(turn_id, {}).values())
            self._end(host, delivery, steps, first=first, changed=has_committed_changes(host, turn_id), was_idle=True)

    def end_without_cleanup(self, host: AgentHost, rejected: Rejected, by: str) -> None:
        """Reject the next message for an operator, without running its handler. It must have no running turn."""
        message = host.mailbox[0][0]
        turn = message.turn_id
        # From the logged steps, recovery learns that no other turn may take over this one's ledger entries.
        placeholder = FinishedStep(turn, REPLAY_HISTORY, "", 0, "done", b"", "", b"", "")
        steps = tuple(host.journals.get(turn, {}).values()) or (placeholder,)
        host.end_questions(message, TurnEnd.DROPPED)
        if self._steps is not None:
            self._steps.closer.close_ended(host, turn)
        host.parked = host.version_hold = host.failure = host.failed_transcript = None
        host.suspended_turn = host.last_suspended_turn = None
        host.wait_until = 0
        host.retries.half_done.pop(turn, None)
        self._end(host, host.mailbox.popleft(), steps, rejected, by=by)

    @staticmethod
    def final_if_cleaned_up(turn: Turn, error: BaseException) -> BaseException:
        """Make an error after a cleanup's commit final. An automatic retry would silently skip it."""
        context = turn.context
        cancellation = run_of(context).cancelling.event
        if cancellation is None or not cancellation.seen or cancellation.is_cleaning_up:
            return error
        is_failure = isinstance(error, Exception) and rejection_in(error) is None
        if not is_failure or not has_cleaned_up(context.host, turn.envelope):
            return error
        final = context.fail_turn(
            checks.INCOMPLETE_CLEANUP.describe(
                f"agent {context.self_id}: its cleanup raised {describe(error)} after ctx.commit(), which marks the "
                f"turn as cleaned up. {advise_giving_up(context.self_id)}. Then do the rest by hand. "
                "In the code, commit last"
            )
        )
        final.__cause__ = error
        return final

    def end_if_cancelled(self, turn: Turn, error: BaseException | None) -> bool:
        """Roll back a cancelled turn whose handler raised `error`, or returned if that is None.

        Returns:
            False if the turn should commit or fail normally: it is not cancelled, or its cleanup finished or failed.
        """
        context = turn.context
        run = run_of(turn.context)
        host = context.host
        cancellation = run.cancelling.event
        if cancellation is None or (error is None and (cancellation.seen or run.cancelling.stands())):
            return False
        if context.is_workflow and context.commit_count and rejection_in(error) is not None:
            return False  # it has saved that outcome, and its caller must get the same
        parked = parking_of(run) is not None
        if isinstance(error, Exception) and not parked and run.cancelling.awaits_script:
            return False  # the retry may come to what the cleanup must undo
        has_failed_unaware = isinstance(error, Exception) and rejection_in(error) is None and not cancellation.seen
        if has_failed_unaware and run.workflow is not None and run.workflow.needs_retry_before_cancellation:
            return False  # only the retry's cleanup would know all that the workflow has done
        # An earlier run may have started its cleanup, while this one is parked before the first cleanup call.
        cleaning_up = cancellation.is_cleaning_up or (
            parked and cancellation.was_seen and run.records.is_behind(run.sequencer.calls_started)
        )
        cleaning_up = cleaning_up or (isinstance(run.restarted, ResumedCleanup) and not run.follows_commit)
        if cancellation.seen and isinstance(error, Exception) and rejection_in(error) is None:
            cleaning_up = True  # the error may have come just before a refund
        if run.sagas is not None and run.sagas.owes_compensation:
            # Unless the next run will get the cancellation, ending here would leave the saga's actions standing.
            cleaning_up = cleaning_up or cancellation.seen or (parked and not cancellation.came_late)
        if (parked or isinstance(error, Exception)) and (cleaning_up or run.cancelling.later_attempt_got_further()):
            return False
        runs_again = not cancellation.seen and ((parked and cancellation.came_late) or run.cancelling.cancel_earlier())
        if (
            not runs_again
            and run.has_late_results
            and run.cancelling.can_be_postponed
            and dropped_turns.must_stay(turn)
        ):
            run.cancelling.postpone()  # with those results the handler may return, or clean up
            runs_again = True
        if not runs_again and self._refuses_drop(turn, error, parked=parked):
            return False
        try:
            host.state.rollback()
        except Exception:  # noqa: BLE001 - a user's restore(): `Turn.rollback` stops the agent
            return False
        if runs_again:
            # The handler ended before the cancellation reached it. The next run receives it instead of the event that
            # parked this run, or at its last wait.
            turn.abandon()
            return True
        if cancellation.seen and isinstance(error, Exception):
            log.warning("agent %s: %s was cancelled, and raised %s", host.id, turn.handler_name, describe(error))
        self._end_turn(host, turn)
        return True

    @staticmethod
    def _refuses_drop(turn: Turn, error: BaseException | None, *, parked: bool) -> bool:
        """Whether a cancelled turn stays, because its side effects stand."""
        if parked:
            return dropped_turns.stays_parked(turn)
        if not dropped_turns.refuse_drop(turn, error):
            return False
        cancelling = run_of(turn.context).cancelling
        if cancelling.can_be_postponed:
            cancelling.postpone()  # an operator may settle a step, whose result the handler must then get
        return True

    def end_if_rejected(self, turn: Turn, error: BaseException) -> bool:
        """Roll back a turn whose handler raised `Rejected`. Return False if it should fail normally instead."""
        host = turn.context.host
        rejected = rejection_in(error)
        if is_repairable(error) and turn.context.keeps_repairable:
            return False  # a rejection would lose the input
        # `on_start` cannot be rejected, since the agent cannot run without it.
        if rejected is None or host.in_lifecycle_turn or parking_of(turn.context.run) is not None:
            return False
        if dropped_turns.refuse_drop(turn, error):
            return False
        try:
            host.state.rollback()
        except Exception:  # noqa: BLE001 - a user's restore(): `Turn.rollback` stops the agent
            return False
        if not turn.envelope.is_call:
            log.warning(
                "agent %s: %s rejected a message that no caller waits for: %s",
                host.id,
                turn.handler_name,
                describe(rejected),
            )
        elif is_repairable(rejected):
            journal = host.journals.get(turn.envelope.turn_id, {})
            # After a commit, the history is loaded only by the next call.
            history = run_of(turn.context).sequencer.history if journal else None
            harmless = () if history is None else {call.position for call in history.calls if call.traits.harmless}
            has_acted = turn.context.committed or any(
                step.kind != REPLAY_HISTORY and step.position not in harmless for step in journal.values()
            )
            vars(rejected)[REPAIRABLE] = True if has_acted or "tool" in vars(rejected) else UNTOUCHED
        self._end_turn(host, turn, rejected)
        return True

    def _end_turn(self, host: AgentHost, turn: Turn, rejected: Rejected | None = None) -> None:
        from participant.runtime.execution.scheduling import retryable

        context = turn.context
        steps = turn.steps_for_log()
        report = half_done.report(half_done.effects_of(host, turn.envelope))
        if host.undo is not None:
            host.undo.closing(context)
        retry_steps = None if rejected is None else retryable.journal_for_retry(host, turn)
        context.closed = True
        host.turn = None
        if rejected is not None:
            host.end_questions(turn.envelope, TurnEnd.HANDLED, context)
        elif context.run is not None:
            self._withdraw(host, context.turn_id)
        changed = (
            turn.envelope.is_request and not has_written_off(context) and has_committed_changes(host, context.turn_id)
        )
        cancellation = run_of(context).cancelling.event if rejected is None else None
        cleaned_up = cancellation is not None and cancellation.is_cleaning_up
        host.end_calls(context, done=True)
        self._end(
            host,
            host.mailbox.popleft(),
            steps,
            rejected,
            retry_steps=retry_steps,
            report=report,
            changed=changed,
            cleaned_up=cleaned_up and turn.envelope.is_request,
        )

    def _end(
        self,
        host: AgentHost,
        delivery: Delivery,
        steps: tuple[FinishedStep, ...],
        rejected: Rejected | None = None,
        *,
        first: bool = True,
        retry_steps: tuple[FinishedStep, ...] | None = None,
        report: str = "",
        by: str = "",
        changed: bool = False,
        cleaned_up: bool = False,
        returns: bool = False,
        was_idle: bool = False,
    ) -> None:
        from participant.runtime.execution.scheduling import retryable

        message = delivery[0]
        host.forget_journal(message.turn_id)
        host.touch()
        if host.undone_effects is not None and not returns:
            host.undone_effects.turn_over(message.turn_id)
        sends = unanswered(open_requests(steps), host.id, "was ended") if host.agent.__cleancut_fallback__ else []
        skip_reason = why_left_out(message)
        if message.is_call:
            target, request_type = (host.id, "") if message.source == OUTSIDE else (message.source, message.type)
            answer = (
                Answer(message.id, request_type, reason=skip_reason or CANCELLED, cleaned_up=cleaned_up)
                if rejected is None
                else rejection(message, rejected)
            )
            # A retry would not know of steps that the handler has taken after the retry point.
            if rejected is not None and (
                retry_steps is not None or (not steps and retryable.was_just_saved(host, message))
            ):
                answer = replace(answer, retryable=True)
            if changed:
                answer = replace(answer, changed=True)
            sends.append(signal(host.id, target, ANSWER_TYPE, answer))
        elif rejected is not None and message.source not in {OUTSIDE, host.id} and self._can_notify(message.source):
            # The sender may be a running workflow. A total would take its send for one that was handled.
            notice = Answer(message.id, message.type, reason=REJECTED)
            sends.append(signal(host.id, message.source, ANSWER_TYPE, notice))
        if rejected is None:
            self.count += 1
            log.info("agent %s: a message of type %a is %s", host.id, message.type, skip_reason or CANCELLED)
        else:
            self.rejected += 1
            if message.source == OUTSIDE and message.origin.startswith(CHAT_PREFIX):
                # A chat endpoint never reads the reply, so nobody else would learn the reason.
                log.warning("agent %s rejected a chat message: %s", host.id, describe(rejected))
        if host.history is not None:
            outcome, reason = (CANCELLED, skip_reason) if rejected is None else (REJECTED, describe(rejected))
            reason = with_note(reason, report) if reason else report
            host.history.ended(host, message, outcome, reason, message.attempts + 1, steps, by, was_idle=was_idle)
        result = TurnResult(
            sends, None, (), steps=steps, history_digest=host.history_digest, version=host.agent.state_version
        )
        if host.undo is not None and first:
            result = host.undo.ends(message, result)
        if retry_steps is not None:
            result = retryable.save_after_rollback(host, message, retry_steps, result)
        if host.agent.__cleancut_fallback__ and ((by and rejected is not None) or _lacks_outcome(host, message)):
            result = _with_outcome(host, message, steps, rejected, result)
        self._ended(Committed(message, message.attempts + 1, result), len(delivery[1]))


def _lacks_outcome(host: AgentHost, message: Envelope) -> bool:
    """Whether a workflow that has finished a round ends without saving an outcome, as when its next one is parked."""
    workflow = cast("WorkflowAgent", host.agent)
    return workflow.is_past_first_round(message) and workflow.outcome is None


def _with_outcome(
    host: AgentHost, start: Envelope, steps: tuple[FinishedStep, ...], rejected: Rejected | None, result: TurnResult
) -> TurnResult:
    """Commit only the outcome of an ended workflow, in the same record of the turn log as the end of its message."""
    state = host.state
    base_state = committed_state(host.agent) if state.logged and not host.state_is_logged else result.state
    state.begin()
    cast("WorkflowAgent", host.agent).end_for_operator(host, start, steps, rejected)
    state.commit()
    host.state_is_logged |= state.logged
    return replace(result, changes=state.changes, state=base_state)
