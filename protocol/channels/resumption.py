"""Rules for resuming streams across sessions. No I/O.

With `durability="turn"`, a crashed participant restarts from its log, and its new session continues the previous one.
Such sessions form a *lineage* (`line` in the code), identified by its first session number. A participant starts a new
lineage when it joins or rolls back to an epoch.

* Streams between two participants keep their sequence numbers as long as both keep their lineages. Frames from an ended
  session are rejected.
* A hasher's intermediate state cannot be logged, so the running digest restarts at each resumption and covers only the
  items after the stream's *base*. Both ends must use the same base: the position that the newer session reported when
  it registered. The member list distributes it to both.
"""

from __future__ import annotations

from typing import Final

import msgspec

from protocol.members import Member, StreamEnd

GIVE_UP_LOG: Final = "CLEANCUT_GIVE_UP_LOG"
"""Set this environment variable to the lineage of an `UnfitLog` to treat that log as corrupt."""


class Resumption(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Sent at registration by a participant that resumes from its log."""

    session: int
    """The last session that wrote the log."""
    line: int
    incarnation: int
    streams: tuple[StreamEnd, ...] = ()
    agents: tuple[str, ...] | None = None
    """Agents in the log, in order; None: those that the participant declares."""
    resumed: str = ""
    """The log's `protocol.members.Member.resumed`."""
    loaded: str = ""
    """Ticket of a later `Resume` whose agents were reloaded. They may have been placed here before being logged."""


class UnfitLog(msgspec.Struct, frozen=True, omit_defaults=True):
    """An intact log that the process cannot replay."""

    log: Resumption
    """Only its session, line and incarnation are known."""
    why: str
    lacks_epoch: bool = False
    """The cause is not its code, but damage to the epoch on which the log builds."""


def describe_unfit(participant: str, unfit: UnfitLog) -> str:
    """Say why a process gets no session, and what its operator can do."""
    if unfit.lacks_epoch:
        cause = f"the log of {participant} builds on an epoch that is damaged: {unfit.why}"
        remedy = (
            "Repair that with `cleancut store copy --repair`, and start again. "
            "If the store is lost, run `cleancut recover --from BACKUP`"
        )
    else:
        cause = f"the log of {participant} has turns that this code cannot resume from: {unfit.why}"
        remedy = "Start compatible code, or start the code that wrote the log and shut it down gracefully"
    give_up = f"To undo all turns since the newest epoch instead, start once with {GIVE_UP_LOG}={unfit.log.line}"
    return f"{cause}. {remedy}. {give_up}"


def lineage_of(member: Member) -> int:
    """Return the lineage of a member's session."""
    return member.line or member.session


def stream_base(source: Member, target: Member) -> int:
    """The base of the stream from one member to the other; 0: the digest covers all of it."""
    later, other = (source, target) if source.session > target.session else (target, source)
    if lineage_of(later) == later.session:
        return 0
    for end in later.streams:
        if end.peer == other.id:
            if end.line != lineage_of(other):
                return 0
            return end.sent if later is source else end.received
    return 0
