"""A step, question or call that a run has made."""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.runtime.execution.replay.order import Wait

if TYPE_CHECKING:
    import asyncio

    from participant.agents.steps.rules import Call
    from protocol.envelope import Envelope
    from protocol.epochs.journal import Position


class Begun(Wait):
    """A call, from when the handler makes it."""

    __slots__ = ("call", "number", "placed", "request", "sent")

    def __init__(self, of: Position, call: Call | None) -> None:
        super().__init__(of)
        self.call = call
        """None: it is no step or question."""
        self.request: Envelope | None = None
        """Of a call to another agent."""
        self.sent = False
        """An earlier run has sent that request."""
        self.placed: asyncio.Future[None] | None = None
        """Set while it has no place yet."""
        self.number = 0
        """Among the calls of its run, from 1."""
