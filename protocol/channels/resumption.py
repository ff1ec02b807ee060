"""Streams that outlive a session: which ones continue, and from which number on both ends compute the digest. Pure.

With `durability="turn"` a participant that crashed comes back with its log. Its new session continues the one before. Both belong to
one *line*, which has the number of its first session. A participant begins a new line when it joins, and when it goes back to an epoch.

* The streams between two participants continue, with their numbers, as long as both keep their lines. Frames of the old session
  are refused, as those of every session that has ended.
* A log cannot keep a running digest, because a hash in the middle is not a value. So the digest begins anew at each resumption: it
  covers the items behind the *base* of the stream. Both ends must use the same base. It is where the later of the two sessions said
  in its registration that its ends stand, and the list of members tells it to both.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.members import StreamEnd

if TYPE_CHECKING:
    from protocol.members import Member

GIVE_UP_LOG: Final = "CLEANCUT_GIVE_UP_LOG"
"""Set to the line of an `UnfitLog`, this variable has that one log treated as damaged."""


class Resumption(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a participant that has its log says when it registers."""

    session: int
    """The last one that wrote the log."""
    line: int
    incarnation: int
    streams: tuple[StreamEnd, ...] = ()
    agents: tuple[str, ...] | None = None
    """Agents in the log, in order; None: those that the participant declares."""
    resumed: str = ""
    """The log's `protocol.members.Member.resumed`."""
    loaded: str = ""
    """Ticket of a later order whose agents it has loaded again. They may have been placed here before the log had them."""


class UnfitLog(msgspec.Struct, frozen=True):
    """A log that is whole, and that the code of a process cannot replay."""

    log: Resumption
    """Only its session, line and incarnation are known."""
    why: str


def ways_out_of_unfit(line: int) -> str:
    """What an operator can do about an `UnfitLog` of this line."""
    return (
        "Start code that fits, or the code that wrote the log and end it in order. "
        f"To undo all turns since the newest epoch instead, start once with {GIVE_UP_LOG}={line}"
    )


def line_of(member: Member) -> int:
    """The line that a member's session belongs to."""
    return member.line or member.session


def stream_base(source: Member, target: Member) -> int:
    """The base of the stream from one member to the other; 0: the digest covers all of it."""
    later, other = (source, target) if source.session > target.session else (target, source)
    if line_of(later) == later.session:
        return 0
    for end in later.streams:
        if end.peer == other.id:
            if end.line != line_of(other):
                return 0
            return end.sent if later is source else end.received
    return 0
