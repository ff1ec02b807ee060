"""Combines what the members, the history, an epoch and the ledger know about a task into its status. No I/O."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from coordinator.runtime.tasks.members import Answers, has_pending, work_of
from protocol.control.task_reports import TaskReport, counts_by_kind, unfinished_by_kind
from protocol.control.tasks import CANCELLED, PAUSED, RESUMED, DeletedTimer, TaskControl, TaskFailure, TaskStatus
from protocol.history.records import RUNNING, UNDONE, WAITING
from protocol.history.summaries import DONE, FAILED
from protocol.limits import TASK_ITEMS_SHOWN_MAX
from protocol.substates import task_substate, with_timers
from protocol.task_counts import TaskCounts, sum_counts

if TYPE_CHECKING:
    from coordinator.runtime.tasks.detector import Verdict
    from coordinator.runtime.tasks.recorded import Recorded


class TaskView:
    """One observation of a task."""

    def __init__(self, token: str, answers: Answers[TaskReport], recorded: Recorded, verdict: Verdict | None) -> None:
        self.token = token
        self.answers = answers
        self.recorded = recorded
        self.verdict = verdict
        self.parts = work_of(answers, token)
        self.unanswered = list(dict.fromkeys((*answers.unanswered, *recorded.unanswered)))

    @property
    def quiet(self) -> bool:
        """Whether all members have answered, and none has reported work."""
        return not self.answers.unanswered and not has_pending(self.answers, self.token)

    @property
    def finished(self) -> bool:
        """Whether a cut had no work, and no rollback or retry has brought any back since."""
        verdict = self.verdict
        if verdict is None or verdict.remaining.has_work or verdict.incarnation != self.answers.incarnation:
            return False
        return not has_pending(self.answers, self.token)

    @property
    def may_be_local(self) -> bool:
        """Whether the task's only message so far is its first one."""
        is_single = sum(part.counts.pending for part in self.parts) == 1 and any(part.roots for part in self.parts)
        return is_single and (self.recorded.local or not self.recorded.turns)

    @property
    def exists(self) -> bool:
        """Whether there is evidence of the task. A misspelled token has no work either, and must not count as done."""
        if self.verdict is not None and (self.verdict.seen or self.verdict.remaining.dead_letters):
            return True
        return bool(self.recorded.turns or self.parts)

    @property
    def roots(self) -> list[str]:
        """The agents at which the task started, as far as they are known."""
        return list(dict.fromkeys((*self.recorded.roots, *(root for part in self.parts for root in part.roots))))

    @property
    def retryable(self) -> int:
        """The number of failed messages that the members hold."""
        return sum(part.counts.failed for part in self.parts)

    @property
    def has_dead_letters_to_cancel(self) -> bool:
        """Whether a cancellation applies to the task even if it has finished."""
        return self.retryable > 0

    def status(self, control: TaskControl | None) -> TaskStatus:
        """Build the status. `control` is the task's entry in the ledger."""
        recorded = self.recorded
        parts = self.parts
        counts, kinds = self._counts()
        state = self._state(control)
        unfinished = unfinished_by_kind(parts)
        effects = [] if state == DONE else recorded.effects
        return TaskStatus(
            token=self.token,
            state=state,
            substate=self._substate(state, unfinished, kinds),
            finished=self.finished,
            agent=next(iter(self.roots), ""),
            labels=self._labels(),
            counts=counts,
            kinds=kinds,
            unfinished=unfinished,
            undoable=self._is_undoable(),
            turns=recorded.turns,
            usage=recorded.usage,
            began_ms=recorded.began_ms,
            duration_ms=recorded.ended_ms - recorded.began_ms,
            questions=[question for part in parts for question in part.questions][:TASK_ITEMS_SHOWN_MAX],
            unsettled=[step for part in parts for step in part.unsettled][:TASK_ITEMS_SHOWN_MAX],
            waits=[wait for part in parts for wait in (*part.blocked, *part.waits)][:TASK_ITEMS_SHOWN_MAX],
            status=next((part.status for part in parts if part.status), ""),
            failures=self._failures()[:TASK_ITEMS_SHOWN_MAX],
            effects=effects[:TASK_ITEMS_SHOWN_MAX],
            effect_counts=dict(Counter(effect.name for effect in effects)),
            deleted_timers=self._deleted_timers(control)[:TASK_ITEMS_SHOWN_MAX],
            by="" if control is None or control.mode == RESUMED else control.by,
            epoch=self.verdict.epoch if self.verdict is not None and self.finished else 0,
            unanswered=self.unanswered,
        )

    def _substate(self, state: str, unfinished: dict[str, dict[str, int]], kinds: dict[str, TaskCounts]) -> str:
        # The record of a decision, such as a retry, says that its message runs. Its host knows better.
        messages = self.recorded.substates - {RUNNING}
        messages.update(*unfinished.values(), [FAILED] if self.retryable else [])
        return DONE if state == DONE else with_timers(task_substate(state, messages), kinds)

    def _labels(self) -> dict[str, str]:
        """Prefer the labels of the first message, since later ones may have more."""
        if self.recorded.roots or not self.parts:
            return self.recorded.labels
        held = max(self.parts, key=lambda part: (bool(part.roots), bool(part.labels))).labels
        return held or self.recorded.labels  # a sleeping turn's messages are listed without headers

    def _failures(self) -> list[TaskFailure]:
        held = [failure for part in self.parts for failure in part.failures]
        known = {failure.id for failure in held}
        return held + [failure for failure in self.recorded.failures if failure.id not in known]

    def _deleted_timers(self, control: TaskControl | None) -> list[DeletedTimer]:
        recorded = self.recorded
        if control is None or control.mode != CANCELLED or self.finished:
            return recorded.deleted_timers
        return recorded.deleted_timers + [timer for timer in recorded.pending_timers if control.covers(timer.agent)]

    def _counts(self) -> tuple[TaskCounts, dict[str, TaskCounts]]:
        """Return the counts in all, and by kind."""
        kinds = counts_by_kind(self.recorded.kinds, self.parts)
        counts = sum_counts(kinds.values())
        if self.verdict is not None and not counts.pending:
            remaining = self.verdict.remaining
            counts.queued = remaining.messages
            counts.timers = sum(remaining.timers.values())
            counts.failed = max(counts.failed, remaining.dead_letters)
            for agent, timers in remaining.timers.items():
                kinds.setdefault(agent.partition("/")[0], TaskCounts()).timers += timers
        return counts, kinds

    def _is_undoable(self) -> bool:
        kinds = {kind for report in self.answers.reports for kind in report.undoable_kinds}
        return any(root.partition("/")[0] in kinds for root in self.recorded.roots)

    def _has_returned(self) -> bool:
        """Whether this is a workflow's own task, which has run to its end although it may have been cancelled."""
        recorded = self.recorded
        if not self.finished or self.retryable or self.unanswered or self.token not in recorded.roots:
            return False
        counts = recorded.kinds.get(self.token.partition("/")[0], TaskCounts())
        return recorded.state == DONE and counts.done > 0 and not counts.cancelled

    def _state(self, control: TaskControl | None) -> str:
        if control is not None and not self._has_returned():
            if control.pauses_any and not self.finished:
                return PAUSED
            # A cancellation at one agent must not hide a failure at another.
            if control.cancels_all or (control.mode == CANCELLED and not self.retryable):
                return CANCELLED
        in_epoch = self.verdict is not None and self.finished and self.verdict.remaining.dead_letters
        if self.retryable or in_epoch or self.recorded.state == FAILED:
            return FAILED
        if not self.finished:
            needs_input = any(part.questions or part.unsettled or part.awaits_message for part in self.parts)
            return WAITING if needs_input else RUNNING
        return self.recorded.state if self.recorded.state in {CANCELLED, UNDONE} else DONE
