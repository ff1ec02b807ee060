"""Tells the members of an epoch whose markers to await. `protocol.snapshot.idle_channels` has the rules."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.control.messages import AwaitMarkers
from protocol.snapshot.idle_channels import MarkedChannels

if TYPE_CHECKING:
    from coordinator.leader.context import LeaderContext
    from coordinator.leader.progress import EpochNotes
    from coordinator.ledger import EpochRecord


def begin(context: LeaderContext, record: EpochRecord) -> MarkedChannels | None:
    """None if this leader has not met a member. When that one registers, it marks all its channels anyway."""
    leases = (context.leases.lease(member.session) for member in record.members.values())
    able = all(lease is not None and lease.met for lease in leases)
    return MarkedChannels(record.members) if able else None


def told(
    context: LeaderContext, record: EpochRecord, notes: EpochNotes, member: str, targets: tuple[str, ...] | None
) -> None:
    """A member has told to whom it sends markers. If it was the last, all get the answer."""
    if notes.marked is not None and notes.marked.tell(member, targets):
        for name in sorted(record.members):
            _answer(context, record, notes, name)


def registered(context: LeaderContext, record: EpochRecord, notes: EpochNotes, member: str) -> None:
    """A member has a new connection, and so marks all its channels. Messages from and to it may be lost."""
    _answer(context, record, notes, member)
    told(context, record, notes, member, None)


def _answer(context: LeaderContext, record: EpochRecord, notes: EpochNotes, member: str) -> None:
    if notes.marked is None or not notes.marked.complete:
        return
    awaited, progress = notes.marked.awaited(member), notes.progress.get(member)
    if progress is not None and awaited.issuperset(progress.open_channels):
        return  # markers close all that is open there
    session, sources = record.members[member].session, tuple(sorted(awaited))
    context.send(session, AwaitMarkers(term=context.term, session=session, epoch=record.epoch, sources=sources))
