"""The report in which a participant tells the leader about its local work on a task (all turns caused by one input)."""

from __future__ import annotations

import msgspec

from protocol.control.tasks import TaskCounts, TaskFailure, TaskQuestion, UnsettledStep


class LocalWork(msgspec.Struct, kw_only=True, omit_defaults=True):
    """One task's pending work at one participant."""

    counts: TaskCounts = msgspec.field(default_factory=TaskCounts)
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


class TaskReport(msgspec.Struct, kw_only=True, omit_defaults=True):
    """What one participant has of the requested tasks. Agents keep running while it is collected."""

    tasks: dict[str, LocalWork] = {}
    sending: bool = False
    """Messages of any task may be in flight from this participant."""
    settled: bool = False
    """`ProbeTasks.agent` is here, has no message of the tasks, and its turns are durable."""
    failed_requests: list[bytes] = []
    """The ids of dead letters that are calls from other agents."""
    failed_tasks: list[str] = []
    """The tasks that have something to retry."""
    retried: int = 0
    durable: bool = True
    """Whether the retries survive a crash."""
