"""Epochs that stay whatever the rules of retention say, because somebody may still read them or name their chunks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.limits import KEPT_EPOCHS_MIN

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from coordinator.ledger import Ledger


def held(ledger: Ledger, bases: Mapping[int, int], *, given_up: Collection[int] = ()) -> dict[int, str]:
    """Epoch -> why it stays.

    Args:
        ledger: The leader's.
        bases: Session -> its `Heartbeat.base`.
        given_up: Damaged epochs. Nobody can fall back to them.
    """
    # Epochs in which nothing changed share all objects, so they count as one.
    newest: dict[object, int] = {}
    for record in reversed(ledger.retirement.kept()):
        if (
            len(newest) < KEPT_EPOCHS_MIN
            and record.epoch not in given_up
            and ledger.lineage.descends_from(record.epoch)
        ):
            newest.setdefault(tuple(each.snapshot for each in record.members.values()) or record.epoch, record.epoch)
    fallbacks = dict.fromkeys(newest.values(), "a crash goes back to it if a newer one is damaged")
    return {**built_on(ledger, bases), **fallbacks, **ledger.retirement.protected()}


def built_on(ledger: Ledger, bases: Mapping[int, int]) -> dict[int, str]:
    """The oldest base of any member, and all later epochs. A member that has not told its base may have any."""
    state = ledger.state
    # A lost member comes back with its base only if it has a log of turns.
    gone = {member.id for member in ledger.participants.lost_members() if ledger.policy.durability != "turn"}
    reported = {record.session: record.base for record in state.participants.values()}
    members = [
        (max(bases.get(each.session, 0), reported.get(each.session, 0)), each.id)
        for each in state.topology.members
        if each.id not in gone
    ]
    if not members:
        return {}
    base, name = min(members)
    kept = ledger.retirement.kept()
    line = [state.base, *(record.epoch for record in kept if record.incarnation == state.incarnation)]
    first = max((epoch for epoch in line if epoch <= base), default=0)
    # A log of turns loads resumed agents from the epoch in which they were suspended.
    resumed = [record.epoch for record in kept if record.resumed_after >= max(first, 1)]
    return dict.fromkeys((*resumed, *(epoch for epoch in line if epoch >= first)), f"{name} may still build on it")
