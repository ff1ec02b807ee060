"""The events that `Participant.events()` yields.

`DeadLettered` and `Stopped`, from `participant.agents.failures.policies`, are events, too.
"""

from __future__ import annotations

from typing import Any, TypeAlias

from participant.agents.failures.policies import DeadLettered, Stopped
from protocol.outputs.output import Output
from protocol.plain import Plain
from protocol.restore.plan import Outside


class Member(Plain, frozen=True, kw_only=True):
    """This participant is a member of the cluster: its agents run."""

    session: int
    topology: int
    """Version of the topology."""
    participants: tuple[str, ...]
    """All members, sorted."""


class Lost(Plain, frozen=True, kw_only=True):
    """The connection to the coordinators was lost. Agents keep running, and the participant reconnects."""

    reason: str


class EpochCommitted(Plain, frozen=True, kw_only=True):
    """The epoch is committed: the parts of all participants are durable."""

    epoch: int
    manifest: str
    """Digest of the manifest."""


class EpochAborted(Plain, frozen=True, kw_only=True):
    """The epoch was aborted: it has no manifest."""

    epoch: int
    reason: str


class EpochPartFailed(Plain, frozen=True, kw_only=True):
    """This participant could not complete its part of the epoch, so the epoch is aborted."""

    epoch: int
    phase: str
    cause: str
    """A sentence that names the agent, key path, type or errno."""


class Restored(Plain, frozen=True, kw_only=True):
    """The cluster was rolled back to this epoch. The agents here run again with its state, in a new incarnation."""

    epoch: int
    """0: the start of the cluster, with fresh agents."""
    incarnation: int


class SinkFailing(Plain, frozen=True, kw_only=True):
    """A sink is not accepting outputs. They are queued and retried indefinitely."""

    sink: str
    reason: str


class OutputRefused(Plain, frozen=True, kw_only=True):
    """A sink permanently rejected this output. It is not retried."""

    output: Output
    reason: str


class OutputDiverged(Plain, frozen=True, kw_only=True):
    """A turn ran again and emitted something else at the same position. The sink keeps what it took first."""

    output: Output


class StepInDoubt(Plain, frozen=True, kw_only=True):
    """A step was started, and it is unknown whether it took effect. Its turn is parked until the step is settled."""

    agent: str
    step: str
    token: str
    """For `Participant.settle`."""
    reason: str


class TurnDiverged(Plain, frozen=True, kw_only=True):
    """A replayed turn called a completed step with different arguments. It is parked until the step is settled."""

    agent: str
    step: str
    token: str
    """For `Participant.settle`."""
    reason: str


class QuestionAsked(Plain, frozen=True, kw_only=True):
    """A turn waits for an answer."""

    agent: str
    token: str
    """For `Participant.answer`."""
    question: Any
    expires_in: float | None
    """Seconds; None: it does not expire."""


class Resumed(Plain, frozen=True, kw_only=True):
    """With durability ``turn``: this participant restarted and resumed from its log, without a rollback."""

    session: int
    turns: int
    """Number of turns that were applied from the log."""


class ReleasedBeyond(Plain, frozen=True, kw_only=True):
    """With durability ``turn``, after a rollback: the outputs and steps after this epoch, which are not undone."""

    epoch: int
    outputs: tuple[Outside, ...]
    """Outputs that sinks of this participant have taken, as far as the sinks can tell."""
    effects: tuple[Outside, ...]
    notes: tuple[str, ...] = ()


class DeadLettersRetried(Plain, frozen=True, kw_only=True):
    """These dead letters were redelivered to their agent."""

    agent: str
    ids: tuple[str, ...]


class DeadLettersDropped(Plain, frozen=True, kw_only=True):
    """These dead letters were deleted."""

    agent: str
    ids: tuple[str, ...]


class AgentResumed(Plain, frozen=True, kw_only=True):
    """A stopped agent starts again."""

    agent: str
    reason: str


ParticipantEvent: TypeAlias = (
    Member
    | Lost
    | EpochCommitted
    | EpochAborted
    | EpochPartFailed
    | Restored
    | DeadLettered
    | DeadLettersRetried
    | DeadLettersDropped
    | Stopped
    | AgentResumed
    | StepInDoubt
    | TurnDiverged
    | QuestionAsked
    | SinkFailing
    | OutputRefused
    | OutputDiverged
    | Resumed
    | ReleasedBeyond
)
"""The union of all events that `Participant.events` gives."""
