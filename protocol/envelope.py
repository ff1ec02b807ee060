"""One message from agent to agent, as it crosses a channel and as it lies in a mailbox."""

from __future__ import annotations

from typing import Final, TypeAlias

import msgspec
from blake3 import blake3

from protocol.headers import Headers
from protocol.ids import MESSAGE_ID_BYTES, AgentId

OUTSIDE: Final = AgentId("outside/ingest")
"""Source of outside input."""
START_TYPE: Final = "cleancut.start"
"""Registered name of the message for which `Agent.on_start` is called."""
MIGRATION_TYPE: Final = "cleancut.migration"
"""Type of the message that holds an agent's old state until it is migrated. It crosses no channel, so it may have any size."""

Schedule: TypeAlias = tuple[str | int, str]
"""A cron expression and the name of its time zone; or a period in nanoseconds, and an empty name."""
BY_CLASS: Final = "class "
BY_START: Final = "start "
BY_HANDLER: Final = "handler"


def schedule_in_words(schedule: Schedule) -> str:
    """Such as ``0 9 * * 1-5 Europe/Berlin`` or ``90s``."""
    rule, zone = schedule
    return f"{rule / 1e9:.12g}s" if isinstance(rule, int) else f"{rule} {zone}"


class Timer(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What the message of a timer has beside its delay. Append-only."""

    key: str = ""
    at: int = 0
    """Time of day for which it was set, nanoseconds since 1970; 0: it was set for a delay."""
    schedule: Schedule | None = None
    """With one, no handler gets this message. Its turn sets a timer for a copy without it, and one for the next time."""
    of_tick: bool = False
    """Such a turn has set it, so it has replaced no other timer with its key."""
    set_by: str = ""
    """Where a schedule comes from: `BY_CLASS` with a digest of it, `BY_START` with a digest of that code, or `BY_HANDLER`.
    "": it is no schedule, or that is not known."""


class Envelope(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One agent message as it crosses a channel and as it lies in a mailbox. Append-only: old readers skip the rest."""

    id: bytes
    """`MessageId`, 16 bytes."""
    source: AgentId
    """Sending agent; ``outside/ingest`` for outside input."""
    target: AgentId
    type: str
    """Registered name of the message's type."""
    version: int
    """Registered version of the message's type; negated if the message is a call. 0: see `protocol.calls`."""
    body: bytes
    """The message, encoded by the message codec (msgpack)."""
    taken_in: int = 0
    """Incarnation in which the outside input was taken that it comes from; 0: it comes from none, or an older build wrote this. In a later
    incarnation it is work that is done again."""
    attempts: int = 0
    """How often its agent has failed to handle it. So mailboxes, cuts and logs keep the count with the message."""
    commits: int = 0
    """How often its handler has committed on the way. Each commit ends a turn, and begins the message's next one."""
    token: str = ""
    """Token of the outside input that this is, or that has begun the chain of calls in which this is a request."""
    timer: Timer | None = None
    """Set if it comes from a timer with a key or a time of day."""
    begun_by: str = ""
    """`origin` of the message whose turn has sent it."""
    headers: Headers = ()

    @property
    def origin(self) -> str:
        """The input that began it all: its token, or its id in hex if it has none. "": it comes from no input.

        Each message of a schedule is an origin, too. Otherwise what came of one input would have no end.
        """
        if self.source == OUTSIDE or (self.timer is not None and self.timer.of_tick and self.timer.schedule is None):
            return self.token or self.id.hex()
        return self.begun_by or self.token

    @property
    def turn_id(self) -> bytes:
        """Id of the turn that handles it now. Journals and effect ledgers have this as the ``message_id`` of a step."""
        if not self.commits:
            return self.id
        return blake3(b"cleancut commit" + self.id + self.commits.to_bytes(8, "big")).digest(length=MESSAGE_ID_BYTES)

    @property
    def is_call(self) -> bool:
        """Whether its sender waits for an answer. A field for this would make every message longer."""
        return self.version < 0

    @property
    def begins_agent(self) -> bool:
        """Whether an agent on demand begins for it. An order to cancel may come before the input that it names."""
        return bool(self.version) or self.source == OUTSIDE
