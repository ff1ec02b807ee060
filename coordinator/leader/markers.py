"""Lets an epoch skip Chandy-Lamport markers on idle channels.

Each member reports to which peers it sends markers. Once all have reported, the leader sends each member the sources
whose markers it must await. `protocol.snapshot.idle_channels` has the rules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.control.messages import AwaitMarkers
from protocol.snapshot.idle_channels import MarkedChannels

if TYPE_CHECKING:
    from coordinator.leader.context import LeaderContext
    from coordinator.leader.progress import EpochNotes
    from coordinator.ledger import EpochRecord


def begin(context: LeaderContext, record: EpochRecord) -> MarkedChannels | None:
    """Start tracking an epoch's markers.

    Returns None if a member has not registered with this leader, since it will then mark all its channels anyway.
    """
    leases = (context.leases.lease(member.session) for member in record.members.values())
    all_registered = all(lease is not None and lease.has_registered for lease in leases)
    return MarkedChannels(record.members) if all_registered else None


def reported(
    context: LeaderContext, record: EpochRecord, notes: EpochNotes, member: str, targets: tuple[str, ...] | None
) -> None:
    """Record a member's marker targets (None means all). After the last member's report, answer everyone."""
    if notes.marked is not None and notes.marked.report(member, targets):
        for name in sorted(record.members):
            _answer(context, record, notes, name)


def registered(context: LeaderContext, record: EpochRecord, notes: EpochNotes, member: str) -> None:
    """A member has a new connection, and so marks all its channels. Messages from and to it may be lost."""
    _answer(context, record, notes, member)
    reported(context, record, notes, member, None)


def _answer(context: LeaderContext, record: EpochRecord, notes: EpochNotes, member: str) -> None:
    if notes.marked is None or not notes.marked.complete:
        return
    awaited = notes.marked.awaited(member)
    progress = notes.progress.get(member)
    if progress is not None and awaited.issuperset(progress.open_channels):
        return  # every channel that is still open there will get a marker
    session = record.members[member].session
    sources = tuple(sorted(awaited))
    context.send(session, AwaitMarkers(term=context.term, session=session, epoch=record.epoch, sources=sources))
