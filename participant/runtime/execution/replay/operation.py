"""The in-memory state of a step, question, agent call or sleep that a handler has started."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.steps.rules import StepCall
from participant.runtime.execution.replay.sequencer import Waiter

if TYPE_CHECKING:
    import asyncio

    from participant.agents.steps.rules import Call
    from participant.runtime.execution.steps.running import RunningStep
    from protocol.envelope import Envelope
    from protocol.epochs.journal import Position


class Operation(Waiter):
    """One operation, from its start until its outcome is delivered to the handler."""

    hidden_error: Exception | None = None
    """If the operation raises this, its run's attempt ends, and the handler never sees the error."""
    step: RunningStep | None = None
    """If it is a side effect: the execution that it waits for, or has waited for."""
    awaits_callee = False
    """Whether it waits for an agent that may act on its request."""
    is_blocked = False
    """Whether a cancellation blocks it inside a step. Only the outermost step then `parks`."""
    is_compensation = False
    """See `participant.runtime.execution.workflows.compensations`."""
    action_arguments = b""
    """For a saga's call: what the record of its request stores."""
    is_early = False
    """Whether it waits for a recorded timeout that will probably cancel it (`participant.agents.replay.script`)."""

    def __init__(self, of: Position, call: Call | None) -> None:
        super().__init__(of)
        self.call = call
        """The step or question, or None for an agent call or a sleep."""
        self.request: Envelope | None = None
        """The request, if this is a call to another agent."""
        self.sent = False
        """Whether an earlier run of the turn already sent the request."""
        self.position_assigned: asyncio.Future[None] | None = None
        """If set, resolves once the operation has been assigned its position in the replay history."""
        self.replaced_question: Position | None = None
        """Where this question was asked before a deploy removed its key."""
        self.number = 0
        """The operation's sequence number within its run, from 1."""

    @property
    def is_simple_step(self) -> bool:
        """Whether it is a step that has made no calls of its own."""
        return isinstance(self.call, StepCall) and not self.call.has_steps

    @property
    def has_own_effect(self) -> bool:
        """See `StepCall.has_own_effect`."""
        return isinstance(self.call, StepCall) and self.call.has_own_effect
