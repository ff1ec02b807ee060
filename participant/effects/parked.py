"""A turn that waits until somebody outside has decided something."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from protocol.plain import Plain

if TYPE_CHECKING:
    from participant.state.encoding.schema import Schema
    from protocol.envelope import Envelope


class Parked(Plain, frozen=True, kw_only=True):
    """The turn waits until somebody outside has decided something; then it runs again. No policy: nothing has failed."""

    agent: str
    message: Envelope
    step: str
    token: str
    """Of the step that it waits for, in the effect ledger."""
    intent: bytes
    """Of the step as it was called this time."""
    result: Schema
    """What a result of the step must be."""
    cause: Literal["in-doubt", "diverged"]
    reason: str
    at: int
    """Instant."""
    asked: int = 0
    """How often in a row a resolver has raised that could decide; 0: none did."""
    again_at: int = 0
    """Instant at which the turn runs again by itself, to ask it once more; 0: only somebody's decision ends the wait."""
    why: str = ""
    """What has happened. `reason` adds the agent and the commands to it."""
    call: str = ""
    """What the turn calls if somebody says that the step did not happen; empty: that step."""
