"""The record of a dead letter (a message whose handler failed), in memory, in epochs and in the turn log."""

from __future__ import annotations

import msgspec

from protocol.calls import LetterCause, cause_of_old_record
from protocol.envelope import Envelope
from protocol.epochs.journal import FinishedStep


class Letter(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A message that could not be handled, identified by its message id. Fields may only be appended."""

    message: Envelope
    """Its target is the agent that keeps it, unless it could not be sent: then its source is."""
    reason: str
    attempts: int
    """0: no handler ran."""
    at: int
    """Wall clock, nanoseconds."""
    instant: int = 0
    """The same moment on the clock of the process that put it aside."""
    steps: tuple[FinishedStep, ...] = ()
    """The journal with which a retry begins, so that finished steps are not done again."""
    traceback: str = ""
    """Traceback of the last attempt, for display."""
    standing: tuple[str, ...] = ()
    """The actions of its unfinished sagas, last first. Dropping it leaves them uncompensated."""
    stored_cause: LetterCause = ""

    @property
    def cause(self) -> LetterCause:
        """`stored_cause`, also for an old record."""
        return self.stored_cause or cause_of_old_record(self.reason)
