"""Requests and status types for tasks (all work caused by one input), shared by clients, participants and the leader.

A *task* is everything that one input causes: all messages with the same `Envelope.origin`, which is the task's token.
"""

# No postponed annotations here: msgspec would compile each of them at every start.
# ruff: noqa: RUF012 - msgspec copies empty defaults

from collections.abc import Iterable, Mapping
from typing import Any, Final, Literal, TypeAlias

import msgspec

from protocol.json_struct import JsonStruct
from protocol.task_selection import TaskSelection

PAUSED: Final = "paused"
RESUMED: Final = "resumed"
CANCELLED: Final = "cancelled"
TaskMode: TypeAlias = Literal["paused", "resumed", "cancelled"]
TaskAction: TypeAlias = Literal["status", "wait", "pause", "resume", "cancel", "retry"]
TASK_RESUMING_NS: Final = 30_000_000_000
"""How long an announced resume suspends overtaking. The request may be withdrawn, or its leader may die."""


class TaskControl(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last pause, resume or cancellation of a task. It is stored in the ledger, which no rollback reverts."""

    mode: TaskMode
    by: str = ""
    at: int = 0
    """When it was requested, or when the cancellation was complete. Nanoseconds since 1970."""
    ended_in: int = 0
    """For a cancellation: an epoch that has no work of the task left, or 0 if none is known."""
    agent: str = ""
    """If set, `mode` applies only to this agent, to which the requester's access token is bound."""
    others: TaskMode = RESUMED
    """With `agent`: the mode of the rest of the task, which operators still control."""

    def covers(self, agent: str) -> bool:
        """Whether `mode` applies to this agent."""
        return self.agent in {"", agent}

    @property
    def modes(self) -> tuple[TaskMode, TaskMode]:
        """The mode at `agent`, and that at all others."""
        return self.mode, self.others if self.agent else self.mode

    @property
    def cancels_all(self) -> bool:
        """Whether the whole task is cancelled."""
        return self.mode == CANCELLED and not self.agent

    @property
    def pauses_any(self) -> bool:
        """Whether a part of the task is paused."""
        return PAUSED in self.modes


def controlled_states(controls: Mapping[str, TaskControl]) -> dict[str, str]:
    """Return the state of each task that is paused or cancelled."""
    cancelled = {token: CANCELLED for token, control in controls.items() if control.cancels_all}
    return cancelled | {token: PAUSED for token, control in controls.items() if control.pauses_any}


class BulkResult(JsonStruct, kw_only=True):
    """What cancelling or retrying many tasks has done, or would do."""

    tasks: list[str] = []
    """The tokens of the tasks that were cancelled or retried, sorted."""
    matched: int = 0
    """How many tasks were selected, including those that had nothing to cancel or retry."""
    retried: int = 0
    """How many messages were retried."""
    dry_run: bool = False
    """This is a preview, and nothing has changed."""
    unanswered: list[str] = []
    """Why tasks may have been missed. If it is not empty, repeat the request."""


class TaskRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """A participant's request to the leader, for its program or for one of its agents."""

    number: int
    token: str
    action: TaskAction
    seconds: float | None = None
    """How long a ``wait`` may last; None: until the task has finished."""
    exists: bool = False
    """The requester has started the task, so no other evidence of it is needed."""
    selection: TaskSelection | None = None
    """If set, it replaces `token`, and the response is a `BulkResult`."""


class TaskCounts(JsonStruct, kw_only=True):
    """The messages of a task. The counts are exact once it has finished.

    Until then they omit messages in flight, and those that end while the counts are collected.
    """

    done: int = 0
    """Handled. This and ``cancelled`` come from the history."""
    failed: int = 0
    """Dead letters, rejected messages, and those that have stopped their agent."""
    cancelled: int = 0
    """Dropped or interrupted by a cancellation."""
    running: int = 0
    """In a turn, which may be paused, or wait for something other than a limit."""
    queued: int = 0
    """Waiting for their turn, for a limit, or for their next attempt."""
    timers: int = 0
    """Timers that have not fired. Those of sleeping agents are counted from an epoch, once no other work is left."""

    @property
    def pending(self) -> int:
        """How many messages are still to be handled."""
        return self.running + self.queued + self.timers


def sum_counts(parts: Iterable[TaskCounts]) -> TaskCounts:
    """Add up counts, field by field."""
    totals = map(sum, zip(*map(msgspec.structs.astuple, parts), strict=True))
    return TaskCounts(**dict(zip(TaskCounts.__struct_fields__, totals, strict=False)))


class TaskUsage(JsonStruct):
    """What the steps of a task have reported with `report_usage`."""

    input_tokens: int = 0
    """Tokens read by the model."""
    output_tokens: int = 0
    """Tokens generated by the model."""
    cost: float = 0.0
    """In the program's own currency."""


class TaskQuestion(JsonStruct):
    """An open question of a task."""

    token: str
    """The question id, which is needed to answer it."""
    agent: str
    """The agent that asks."""
    question: Any
    """What it asks."""


class TaskFailure(JsonStruct):
    """A message that has failed."""

    id: str
    """The message id."""
    agent: str
    """The agent that has it."""
    type: str
    """The message type."""
    reason: str
    """The error of its last attempt."""
    retryable: bool = True
    """True for a dead letter, and for a message that has stopped its agent. False if it was rejected or dropped."""


class TaskEffect(JsonStruct):
    """A step or output of a cancelled task. The cancellation has not undone it."""

    agent: str
    """The agent that made it."""
    name: str
    """The step's name, or ``emit`` and the name of a sink."""
    arguments: str
    """What the step was called with."""
    state: str
    """``done``, or ``started`` if it has no recorded result and may have happened."""


class DeletedTimer(JsonStruct):
    """A timer that the cancellation of its task deletes."""

    agent: str
    """The agent that had set it."""
    type: str
    """The type of its message."""
    key: str
    """Its key; empty if it has none."""


class UnsettledStep(JsonStruct):
    """A step of a task that is in doubt or has diverged. Its turn waits until the step is settled."""

    token: str
    """The step id, which is needed to settle it."""
    agent: str
    """The agent that waits."""
    step: str
    """The step's name."""
    cause: str
    """``in-doubt`` or ``diverged``."""


class LimitWait(JsonStruct, kw_only=True):
    """A limit for which a task waits."""

    limit: str
    """Its name."""
    steps: int = 0
    """The task's steps in its queue. With 0, the task's turns have not started because that queue is long."""
    oldest_wait_ms: int = 0
    """How long the oldest of these has waited."""
    blocked_by: str = ""
    """Why: ``concurrency``, ``rate``, ``tokens``, ``retry-after``, ``paused``, ``worker`` or ``recovery``."""


class TaskStatus(JsonStruct, kw_only=True):
    """The state and progress of a task."""

    token: str
    """The task's token."""
    state: str
    """The first that applies of ``cancelled``, ``paused``, ``failed``, ``waiting`` for a person, ``running``,
    ``undone`` and ``done``. A failed or cancelled task may still have work: see ``finished``."""
    finished: bool = False
    """No message of the task is left in any mailbox, timer, turn or channel, and no crash can change that."""
    status: str = ""
    """From a `WorkflowHandle`: the workflow's latest ``ctx.set_status``."""
    agent: str = ""
    """The agent that received its first message; empty if that is not known."""
    labels: dict[str, str] = {}
    """The task's labels."""
    counts: TaskCounts = msgspec.field(default_factory=TaskCounts)
    """Its messages, by state."""
    kinds: dict[str, TaskCounts] = {}
    """The same, by the kind of the receiving agent. Messages in flight are left out."""
    undoable: bool = False
    """It has a finished turn, and the kind at which it started has ``undo=``."""
    turns: int = 0
    """The number of its turns in the history."""
    usage: TaskUsage = msgspec.field(default_factory=TaskUsage)
    """The total of these turns."""
    began_ms: float = 0.0
    """When its first turn started; 0 if that is not known."""
    duration_ms: float = 0.0
    """From then until the end of its latest turn."""
    questions: list[TaskQuestion] = []
    """Up to 100 of its open questions."""
    unsettled: list[UnsettledStep] = []
    """Up to 100 of its steps that wait for ``cleancut steps settle``."""
    limits: list[LimitWait] = []
    """The limits for which it waits."""
    failures: list[TaskFailure] = []
    """Up to 100 of its failed messages with their reasons, first those that can be retried."""
    effects: list[TaskEffect] = []
    """After a cancellation: up to 100 of its steps and outputs, first those of interrupted turns."""
    effect_counts: dict[str, int] = {}
    """After a cancellation: how many of these there are in all, by name."""
    deleted_timers: list[DeletedTimer] = []
    """After a cancellation: up to 100 of the timers that it deletes."""
    retried: int = 0
    """In the response to a retry: how many messages it has retried."""
    by: str = ""
    """Who has paused or cancelled it."""
    epoch: int = 0
    """The epoch that shows that it has finished; 0 if it has not, or if none was needed."""
    unanswered: list[str] = []
    """The participants and stored records that could not be read, with the reasons. Their part is missing."""
