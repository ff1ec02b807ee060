"""Finds the epochs that must be kept regardless of retention, because they may still be read or referenced.

A member's *base* is the oldest epoch that its incremental snapshots or its turn log still build on.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.limits import KEPT_EPOCHS_MIN

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from coordinator.ledger import Ledger


def held(ledger: Ledger, bases: Mapping[int, int], *, given_up: Collection[int] = ()) -> dict[int, str]:
    """Return each needed epoch with the reason.

    Args:
        ledger: The leader's replica.
        bases: Session -> the base from its last heartbeat.
        given_up: Damaged epochs, which cannot serve as fallbacks.
    """
    # Epochs in which nothing changed share all objects, so they count as one.
    newest: dict[object, int] = {}
    for record in reversed(ledger.retirement.kept()):
        if (
            len(newest) < KEPT_EPOCHS_MIN
            and record.epoch not in given_up
            and ledger.lineage.descends_from(record.epoch)
        ):
            newest.setdefault(
                tuple(member.snapshot for member in record.members.values()) or record.epoch, record.epoch
            )
    fallbacks = dict.fromkeys(newest.values(), "crash recovery rolls back to it if a newer one is damaged")
    return {**built_on(ledger, bases), **fallbacks, **ledger.retirement.protected()}


def built_on(ledger: Ledger, bases: Mapping[int, int]) -> dict[int, str]:
    """Return the oldest base of any member and all later epochs. An unreported base could be any epoch."""
    state = ledger.state
    # A lost member comes back with its base only if it has a turn log.
    gone = {member.id for member in ledger.participants.lost_members() if ledger.policy.durability != "turn"}
    reported = {record.session: record.base for record in state.participants.values()}
    members = [
        (max(bases.get(member.session, 0), reported.get(member.session, 0)), member.id)
        for member in state.topology.members
        if member.id not in gone
    ]
    if not members:
        return {}
    base, name = min(members)
    kept = ledger.retirement.kept()
    lineage = [state.base, *(record.epoch for record in kept if record.incarnation == state.incarnation)]
    first = max((epoch for epoch in lineage if epoch <= base), default=0)
    # A turn log loads resumed agents from the epoch in which they were suspended.
    resumed = [record.epoch for record in kept if record.resumed_after >= max(first, 1)]
    return dict.fromkeys((*resumed, *(epoch for epoch in lineage if epoch >= first)), f"{name} may still build on it")
