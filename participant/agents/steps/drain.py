"""The rules of a drain: which steps may still start while their agent is being handed over. No I/O.

A step that is interrupted may be in doubt, and a step that was never claimed cannot be. So a drain lets running steps
finish, and suspends each turn before its next claim. The next owner replays the turn up to that point.

A step is *resumable* if its function is called again after an interruption without anybody's decision.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from participant.effects.entries import Kind
from protocol.limits import LEAVE_SECONDS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.effects.entries import Entry

_RESERVE_SECONDS_MAX: Final = 3.0
"""The part of a shutdown's timeout that is reserved for outputs and the last epoch."""
_LEAD_IN_SECONDS_MAX: Final = 6.0
"""A script that gives input and then leaves relies on its running turns getting this long."""
_EXTRA_LEAD_IN_SHARE: Final = 2 / 3
"""How much of a timeout beyond the default is for more steps. The rest lets the last of them take longer."""


class Deadlines(NamedTuple):
    """When each wait of a drain ends, in the event loop's time."""

    lead_in: float
    """Until then, any step may start."""
    nested: float
    """Until then, resumable steps may start nested steps."""
    messages: float
    """Until then, queued messages may start turns."""
    steps: float
    """The end of the grace period. Whatever still runs then is interrupted."""
    outputs: float
    """Until then, outputs are delivered. The remaining time is for the last epoch."""


def deadlines(now: float, timeout: float, *, lead_in: bool = False) -> Deadlines:
    """Divide the timeout of a drain that starts now. `lead_in` is for a program that leaves of its own accord."""
    reserve = min(timeout / 3, _RESERVE_SECONDS_MAX)
    grace = timeout - reserve
    lead_in_seconds = 0.0
    if lead_in:
        extra = max(0.0, timeout - LEAVE_SECONDS)
        lead_in_seconds = min(grace / 4, _LEAD_IN_SECONDS_MAX) + extra * _EXTRA_LEAD_IN_SHARE
    return Deadlines(
        lead_in=now + lead_in_seconds,
        nested=now + max(grace / 4, lead_in_seconds),
        messages=now + timeout / 3,
        steps=now + grace,
        outputs=now + grace + reserve / 3,
    )


def may_start(enclosing: Sequence[bool], now: float, until: Deadlines, *, awaited: bool) -> bool:
    """Whether an agent that is being drained may start a step, or another attempt at one.

    Args:
        enclosing: For each running step around the new one, whether it is resumable.
        now: The current time.
        until: The deadlines of the drain.
        awaited: A step that is not resumable waits for this agent's reply.
    """
    if awaited or not all(enclosing):
        return True  # suspending here would leave the waiting step in doubt
    if not enclosing:
        return now < until.lead_in
    # A short wrapper, such as most graph nodes, gets the chance to finish. One that contains a whole tool loop would
    # outlast the grace period, so it is suspended while its last nested step still has time to finish.
    return now < until.nested


def is_portable(entry: Entry, *, in_journal: bool, resumable: bool) -> bool:
    """Whether the running turn that made an entry can continue without it.

    A turn's journal moves with its agent, and a participant's own effect ledger does not. If the journal has all that
    the ledger knows, the turn can continue at any participant, and none of its later steps is in doubt there.

    Args:
        entry: The ledger's entry.
        in_journal: The turn's journal has its result.
        resumable: It is a step whose function the next owner may call again without knowing of this claim.
    """
    # Later turns look up a key, and no journal has an operator's decision or a place from before a rollback.
    if entry.key or entry.accepted or entry.places:
        return False
    if entry.kind is Kind.REPLAY_HISTORY:
        return True  # the journal gets the whole replay history when the turn is suspended
    if entry.ended:
        return in_journal
    return entry.kind is Kind.STEP and resumable
