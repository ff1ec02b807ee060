"""The report in which a participant tells the leader about its local work on a task (all turns caused by one input)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import msgspec
from msgspec.structs import replace

from protocol.control.tasks import TaskFailure, TaskQuestion, TaskWait, UnsettledStep
from protocol.task_counts import TaskCounts, sum_counts


class LocalWork(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One task's pending work at one participant."""

    kinds: dict[str, TaskCounts] = {}
    unfinished: dict[str, dict[str, int]] = {}
    """The running and queued messages, by kind and substate."""
    has_input: bool = False
    """An agent here has received an input whose idempotency key is the task's token."""
    roots: list[str] = []
    """Agents that still have the message which started the task."""
    labels: dict[str, str] = {}
    limits: list[str] = []
    """Limits whose queues hold back turns of the task that have not started."""
    questions: list[TaskQuestion] = []
    unsettled: list[UnsettledStep] = []
    failures: list[TaskFailure] = []
    waits: list[TaskWait] = []
    blocked: list[TaskWait] = []
    """The waits of kind ``agent``. They are shown before `waits`."""
    awaits_message: bool = False
    retrying: int = 0
    """How many of its queued messages have failed, and wait for their next attempt."""
    status: str = ""
    """That of the workflow which has started the task."""

    @property
    def counts(self) -> TaskCounts:
        """The sum over all kinds."""
        return sum_counts(self.kinds.values())

    def counts_at(self, agent: str) -> TaskCounts:
        """Return the counts of an agent's kind, which the caller may change."""
        kind = agent.partition("/")[0]
        if kind not in self.kinds:
            self.kinds[kind] = TaskCounts()
        return self.kinds[kind]

    def add_unfinished(self, agent: str, substate: str) -> None:
        """Count a message for `unfinished`."""
        counts = self.unfinished.setdefault(agent.partition("/")[0], {})
        counts[substate] = counts.get(substate, 0) + 1


def unfinished_by_kind(parts: Sequence[LocalWork]) -> dict[str, dict[str, int]]:
    """Add up `LocalWork.unfinished` of all participants."""
    kinds: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for part in parts:
        for kind, counts in part.unfinished.items():
            kinds[kind].update(counts)
    return {kind: dict(counts) for kind, counts in kinds.items()}


def counts_by_kind(recorded: Mapping[str, TaskCounts], parts: Sequence[LocalWork]) -> dict[str, TaskCounts]:
    """Combine a task's finished messages from the history with those that participants hold."""
    kinds = {}
    for kind in sorted({*recorded, *(kind for part in parts for kind in part.kinds)}):
        held = sum_counts(part.kinds[kind] for part in parts if kind in part.kinds)
        past = recorded.get(kind, TaskCounts())
        # A dead letter is in both.
        kinds[kind] = replace(held, done=past.done, cancelled=past.cancelled, failed=max(held.failed, past.failed))
    return kinds


class TaskReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What one participant has of the requested tasks. Agents keep running while it is collected."""

    tasks: dict[str, LocalWork] = {}
    undoable_kinds: list[str] = []
    """The kinds that have ``undo=``."""
    sending: bool = False
    """Messages of any task may be in flight from this participant."""
    settled: bool = False
    """`ProbeTasks.agent` is here, has no message of the tasks, and its turns are durable."""
    asleep: list[str] = []
    """Those of `ProbeTasks.maybe_asleep` that sleep here. Their timers are not in this report."""
    failed_requests: list[bytes] = []
    """The ids of dead letters that are calls from other agents."""
    failed_tasks: list[str] = []
    """The tasks that have something to retry."""
    unconfirmed: dict[str, str] = {}
    """By task: what a workflow has done after the error with which it has failed."""
    retried: int = 0
    durable: bool = True
    """Whether the retries survive a crash."""
