"""Counts the local agents' pending work for given tasks, so that the leader can detect when they finish. No I/O."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

from participant.agents.mailbox.blockage import Blockage, blockage_of
from participant.agents.workflows.status import status_of
from participant.runtime.cluster.operators.failures import stop_reason
from participant.runtime.cluster.tasks.awaited import Awaited
from participant.runtime.execution.scheduling.substates import sleeping_substate, substates_at
from participant.runtime.execution.scheduling.suspension import waits_for_limit
from protocol import substates
from protocol.control.task_reports import LocalWork
from protocol.control.tasks import TaskFailure, TaskQuestion, TaskWait, UnsettledStep
from protocol.envelope import Envelope, starts_task, task_of
from protocol.epochs.contents import decode_value
from protocol.headers import labels_in
from protocol.history.records import QUEUED
from protocol.limits import TASK_ITEMS_SHOWN_MAX
from protocol.offline.reader import shown

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from participant.agents.admission.turn_queue import TurnQueue
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.execution.calls.calls import CallRunner
    from protocol.epochs.sleeping_turns import SleepingTurn

_QUESTION_BYTES_MAX: Final = 2_048
"""Longer questions are left out, so that a full list fits into a response."""
_REASON_CHARS_MAX: Final = 500


def stopped_by(host: AgentHost) -> Envelope | None:
    """Return the message whose failure has stopped an agent, if any."""
    if not (host.stopped and host.mailbox) or (host.stop_cause is not None and host.stop_cause.full):
        return None
    return host.mailbox[0][0]


class Tally:
    """The work found so far. Without `details`, the search for a task ends at its first pending message."""

    def __init__(
        self,
        tokens: Iterable[str],
        *,
        details: bool,
        admission: TurnQueue,
        calls: CallRunner,
        resident: Callable[[str], AgentHost | None],
    ) -> None:
        self._resident = resident
        self._awaited = Awaited(calls)
        self.wanted = dict.fromkeys(tokens)
        self.found: defaultdict[str, LocalWork] = defaultdict(LocalWork)
        self._details = details
        self._flows = admission.flows
        self._behind_limits = admission.behind_limits() if details else {}
        self._blockages: dict[str, Blockage | None] = {}
        """By resident agent. They also apply to its backlog."""

    def add_agent(self, host: AgentHost) -> None:
        """Count the messages, timers and dead letters of an agent in memory."""
        # The open turn of an agent that is still waking is in the store, and is counted as a sleeping turn.
        in_turn = host.stored_snapshot is None and bool(host.turn or host.suspended_turn or host.parked)
        current = host.mailbox[0][0] if in_turn and host.mailbox else None
        messages = (message for message, _ in host.unhandled())
        self.add_messages(
            messages, None if waits_for_limit(host) else current, substates_at(host) if self._details else None
        )
        for _, _, message, _ in host.timers:
            if (work := self._work_for(message)) is not None:
                work.counts_at(message.target).timers += 1
        if not self._details:
            return
        if current is not None and (work := self._work_for(current)) is not None:
            _add_waits(work, current, status_of(host, current.turn_id), self._awaited.in_memory(host))
            parked = host.parked
            if parked is not None and len(work.unsettled) < TASK_ITEMS_SHOWN_MAX:
                work.unsettled.append(UnsettledStep(parked.token, host.id, parked.step, parked.cause, parked.unmatched))
            for question in host.questions.values():
                if question.message_id == current.turn_id and not question.unconfirmed:
                    _add_question(work, host.id, question.token, question.question)
        if host.hold_reason and (work := self._work_for(held := host.mailbox[0][0])) is not None:
            _add_waits(work, held, status_of(host, held.turn_id), [self._awaited.hold(host)])
        for retry in host.retrying():
            if (work := self._work_for(retry.message)) is not None:
                work.retrying += 1
                wait = self._awaited.retry(retry, retry.reason[:_REASON_CHARS_MAX])
                _add_waits(work, retry.message, status_of(host, retry.message.turn_id), [wait])
        for letter in host.dead_letters.all():
            self._add_failure(host, letter.message, letter.reason)
        if (culprit := stopped_by(host)) is not None:
            self._add_failure(host, culprit, stop_reason(host))

    def add_sleeping_turn(self, token: str, agent: str, turn: SleepingTurn) -> None:
        """Count one task's messages at an agent that sleeps during a turn."""
        current = turn.messages[0]
        is_throttled = agent in self._flows.throttle.line_of
        messages = (message for message in turn.messages if message.origin == token)
        known = {current.id: sleeping_substate(turn, is_throttled=is_throttled)}
        self.add_messages(messages, None if is_throttled else current, known)
        if self._details and current.origin == token:
            _add_waits(self.found[token], current, turn.status, self._awaited.asleep(agent, turn))
            for question in turn.questions:
                _add_question(self.found[token], agent, question.token, question.question)

    def add_messages(
        self, messages: Iterable[Envelope], current: Envelope | None = None, known: Mapping[bytes, str] | None = None
    ) -> None:
        """Count unhandled messages. `current` has started its turn, and `known` has the substates other than queued."""
        for message in messages:
            if not self.wanted:
                return
            work = self._work_for(message)
            if work is None:
                continue
            substate = known.get(message.id, substates.QUEUED) if known else substates.QUEUED
            if substate != substates.FAILED:  # `_add_failure` counts it
                work.add_unfinished(message.target, substate)
            if message is current:
                work.counts_at(message.target).running += 1
            else:
                work.counts_at(message.target).queued += 1
                backlog = self._behind_limits.get(self._flows.of(message)) if self._behind_limits else None
                if backlog is not None and backlog.limit not in work.limits:
                    work.limits.append(backlog.limit)
                if (blockage := self._blockage_at(message.target)) is not None:
                    _add_blockage(work, message, blockage)

    def add_backlog(self, messages: Iterable[Envelope]) -> None:
        """Like `add_messages`, but examine only the first of similar messages, such as those of a fan-out."""
        seen = set()
        for message in messages:
            if not self.wanted:
                return
            is_plain = message.begun_by in self.wanted and message.timer is None and not starts_task(message)
            shape = message.begun_by, message.target.partition("/")[0], message.type, message.version, message.headers
            if is_plain and shape in seen and self._blockage_at(message.target) is None:
                self.found[message.begun_by].counts_at(message.target).queued += 1
                self.found[message.begun_by].add_unfinished(message.target, substates.QUEUED)
                continue
            self.add_messages((message,))
            if is_plain and message.version:
                seen.add(shape)

    def _blockage_at(self, agent: str) -> Blockage | None:
        if self._details and agent not in self._blockages and (host := self._resident(agent)) is not None:
            self._blockages[agent] = blockage_of(host)
        return self._blockages.get(agent)

    def _work_for(self, message: Envelope) -> LocalWork | None:
        token = task_of(message)
        if token not in self.wanted:
            return None
        work = self.found[token]
        if not self._details:
            del self.wanted[token]
            return work
        if not work.roots and (not work.labels or starts_task(message)):
            work.labels = labels_in(message.headers)
        if starts_task(message) and len(work.roots) < TASK_ITEMS_SHOWN_MAX and message.target not in work.roots:
            work.roots.append(message.target)
        return work

    def _add_failure(self, host: AgentHost, message: Envelope, reason: str) -> None:
        work = self._work_for(message)
        if work is not None:
            work.counts_at(message.target).failed += 1
            if len(work.failures) < TASK_ITEMS_SHOWN_MAX:
                work.failures.append(TaskFailure(message.id.hex(), host.id, message.type, reason[:_REASON_CHARS_MAX]))


def _add_waits(work: LocalWork, message: Envelope, status: str, waits: Iterable[TaskWait]) -> None:
    if status and starts_task(message):
        work.status = status
    for wait in waits:
        work.awaits_message |= wait.kind == "message"
        if len(work.waits) < TASK_ITEMS_SHOWN_MAX:
            work.waits.append(wait)


def _add_blockage(work: LocalWork, message: Envelope, blockage: Blockage) -> None:
    if message.origin == blockage.task or len(work.blocked) >= TASK_ITEMS_SHOWN_MAX:
        return
    wait = TaskWait(message.target, "agent", blockage.reason.removeprefix(QUEUED))
    if wait not in work.blocked:
        work.blocked.append(wait)


def _add_question(work: LocalWork, agent: str, token: str, data: bytes) -> None:
    if len(work.questions) < TASK_ITEMS_SHOWN_MAX:
        fits = len(data) <= _QUESTION_BYTES_MAX
        question = shown(decode_value(data, "question")) if fits else {"left_out_bytes": len(data)}
        work.questions.append(TaskQuestion(token, agent, question))
