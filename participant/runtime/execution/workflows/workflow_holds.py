"""Applies the rollout rule (`participant.agents.versions.policy`) to workflows, which decode old messages for days.

==========================================  =======================================================================
the message                                 what happens
==========================================  =======================================================================
is new, and another version reads more      It is held: a start in the mailbox, and any other by its ``receive``.
is new, and no version can read it          It becomes a dead letter.
was consumed by an earlier run              Fields that this code lacks are ignored, except as `RENAMED_FIELD` says.
was consumed, and cannot be decoded at all  The workflow is held, with all its records, until other code runs it.
==========================================  =======================================================================

No hold is stored. The workflow stays in memory, so its next worker decides again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from participant.agents.mailbox.cancelling import mark_of
from participant.agents.versions.policy import Hold, Mismatch
from participant.runtime.execution.replay.run import run_of
from participant.runtime.execution.replay.supervision import end_parked
from participant.state.warn_once import warn_once

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.agents.versions.policy import MessageVersions
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler
    from participant.workflows.agent import WorkflowAgent
    from protocol.calls import LetterCause
    from protocol.envelope import Envelope


class WorkflowHolds:
    """The holds of one participant's workflows.

    Args:
        versions: Compares messages with the other versions of the code.
        scheduler: Runs the workflows.
        hold: Sets and reports a hold.
        set_aside: Makes a dead letter of a message that is in no mailbox.
    """

    def __init__(
        self,
        versions: MessageVersions,
        scheduler: TurnScheduler,
        hold: Callable[[AgentHost, Hold], None],
        set_aside: Callable[[AgentHost, Envelope, str, LetterCause], None],
    ) -> None:
        self.versions = versions
        self._scheduler = scheduler
        self._hold = hold
        self.set_aside = set_aside

    def admit(self, host: AgentHost) -> bool:
        """Whether the next message may get a turn. If not, it is now held or a dead letter."""
        message = host.mailbox[0][0]
        if self.stays_held(host):
            return False
        host.version_hold = None
        workflow = cast("WorkflowAgent", host.agent)
        if workflow.is_past_first_round(message):
            host.handlers.expect_later_round(message)
            return True
        mismatch = self.versions.mismatch(host.id, message.type, message.version, message.body)
        problem = "" if mismatch else self.versions.why_unreadable(message)
        if not (mismatch or problem):
            return True
        if workflow.definition.is_input(message.type):
            return self._admit_start(host, message, mismatch, problem)
        if workflow.outcome is not None:
            return True  # nothing reads a message that comes after the end
        # An early message that another version reads is kept. Holding it here would block the start behind it.
        if problem:
            self._scheduler.calls.exchanges().refuse(host, message, problem)
        return not problem

    def stays_held(self, host: AgentHost) -> bool:
        """Whether another run of the next message would be in vain. After a new cancellation it may clean up."""
        message = host.mailbox[0][0]
        hold = host.version_hold
        if hold is None or hold.message is not message or not hold.stops_replay:
            return False
        return hold.was_cancelled or mark_of(host, message) is None

    def _admit_start(self, host: AgentHost, start: Envelope, mismatch: Mismatch | None, problem: str) -> bool:
        scheduler = self._scheduler
        has_started = scheduler.has_started(host, start)
        if has_started is None:
            host.version_hold = Hold(start, mismatch or Mismatch(problem, in_rollout=True), start)
            scheduler.blocker.block_until_loaded(scheduler.queue.agents[host.id], start.turn_id)
        elif has_started:
            undecodable = self.versions.why_unreadable(start, is_consumed=True)
            if not undecodable:
                self.warn_if_fields_ignored(start)
                return True
            self.hold(host, Mismatch(undecodable, in_rollout=True))
        elif mismatch is None:
            scheduler.calls.exchanges().refuse(host, start, problem)
        elif mismatch.in_rollout or cast("WorkflowAgent", host.agent).outcome is None:
            self.hold(host, mismatch)  # also after an undone rollout, since all that is behind a start depends on it
        else:
            scheduler.calls.exchanges().refuse(host, start, mismatch.reason, "undone-rollout")
        return False

    def warn_if_fields_ignored(self, consumed: Envelope) -> None:
        """Report a replayed message of which another version has read more."""
        mismatch = self.versions.mismatch(consumed.target, consumed.type, consumed.version, consumed.body)
        if mismatch is not None:
            warn_once(
                f"workflow {consumed.target.partition('/')[0]} continues with a part of a message that other code has "
                f"received: {mismatch.problem}. If that part matters, deploy the other code again"
            )

    def hold(self, host: AgentHost, mismatch: Mismatch, *, stops_replay: bool = False) -> None:
        """Report that a workflow waits for other code, and keep it in memory."""
        start = host.mailbox[0][0]
        self._hold(host, Hold(start, mismatch, start, stops_replay, was_cancelled=mark_of(host, start) is not None))

    def stop_replay(
        self, context: Context, problem: str, *, is_edit: bool = False, difference: str = "", varying: str = ""
    ) -> None:
        """End a run whose records need other code. That is no failure, so the function cannot compensate for it.

        With `is_edit`, this code could continue if an operator accepted it. `Mismatch` has the other fields.
        """
        run = run_of(context)
        if context.closed or run.sequencer.closed:
            return
        version = run.records.code_version if is_edit else 0
        mismatch = Mismatch(problem, in_rollout=True, edited_version=version, difference=difference, varying=varying)
        self.hold(context.host, mismatch, stops_replay=True)
        run.history.drop_new_lines()
        run.history.parked()
        run.postpone()
        end_parked(context, run.handler_task())
