"""Makes a ledger fit the store again, after one of the two was lost or put back from a copy (P12). Pure.

The recovered ledger goes on from the best that is left of the old one, which may be nothing. It has no live session, and its
newest rollback is one that never ran. So the first thing that its leader does is a real rollback, to the same epoch.

The lost ledger may have given out numbers of which no trace is left here, and participants, sinks and effect ledgers refuse
numbers that are lower than those that they have seen. So all numbers leap to the time, counted in tenths of a second. A leap
by a fixed amount would not do: a backup knows nothing of the recoveries that came after it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.ledger.lineage import Lineage
from coordinator.ledger.records import (
    COMMITTED,
    LOST,
    SUPERSEDED,
    EpochRecord,
    ParticipantRecord,
    RollbackRecord,
    TopologyRecord,
)
from protocol.epochs.ledger_copy import Numbers
from protocol.restore.former_hosts import note_stays
from protocol.shards import NO_SHARDS

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from coordinator.ledger.records import LedgerState
    from protocol.epochs.manifest import ManifestMember

_COUNTED_FROM_NS: Final = 1_735_689_600 * 1_000_000_000
"""The beginning of 2025."""
_NS_PER_NUMBER: Final = 100_000_000
"""No cluster keeps up more than ten epochs, sessions or rollbacks a second."""
_LEAP_MIN: Final = 1_000
"""For a number that is ahead of the time, because a clock is wrong or was."""
_CAUSE: Final = "`cleancut recover` has made the ledger anew"


def numbers_of(state: LedgerState) -> Numbers:
    """How far a ledger has come."""
    return Numbers(state.incarnation, state.session, state.epoch, state.term)


def stored_record(epoch: int, manifest: str, incarnation: int, started_at: int, *, members: int) -> EpochRecord:
    """The record of an epoch of which only the manifest is known."""
    return EpochRecord(
        epoch=epoch,
        state=COMMITTED,
        reason="found in the store",
        started_at=started_at,
        deadline_ns=1,
        terms=(0,),
        incarnation=incarnation,
        topology=0,
        members_count=members,
        reported_count=members,
        trimmed=True,
        manifest=manifest,
        sealed_at=started_at,
        ended_at=started_at,
    )


def candidates(state: LedgerState, stored: Mapping[int, EpochRecord]) -> list[int]:
    """The stored epochs from which the cluster may go on, the newest first. What an operator has given up stays given up."""
    rollbacks = state.rollbacks.values()
    return [
        number
        for number, record in sorted(stored.items(), reverse=True)
        if number > state.committed
        or number == state.base
        or all(number <= each.epoch for each in rollbacks if each.incarnation > record.incarnation)
    ]


def readmit(state: LedgerState, record: EpochRecord) -> None:
    """Keep an epoch again that retention had removed, and that has come back from a backup."""
    kept = state.epochs.setdefault(record.epoch, record)
    kept.retired = False
    if record.epoch < state.horizon:
        state.horizon = 0


def recover(
    state: LedgerState,
    stored: Mapping[int, EpochRecord],
    *,
    epoch: int,
    rows: Collection[ManifestMember],
    seen: Numbers,
    at: int,
) -> None:
    """Change a ledger so that the cluster goes on from a stored epoch.

    Args:
        state: What is left of the ledger; perhaps an empty one.
        stored: All epochs that have a manifest in the store.
        epoch: One of the `candidates`; 0: the start.
        rows: The members of that epoch, with their agents.
        seen: The highest numbers of which the store has a trace.
        at: Wall clock, ns.
    """
    _take_epochs(state, stored, epoch)
    base = state.epochs.get(epoch)
    if base is not None:
        _take_members(state, base, rows)
    hosts = {agent: member.id for member in state.topology.members for agent in member.agents}
    note_stays(state.stays, hosts, hosts, (), state.incarnation)
    for record in state.participants.values():
        if record.live:
            record.state, record.cause, record.ended_at, record.lost_as_member = LOST, _CAUSE, at, True
        record.damaged = True  # its log of turns continues an incarnation that is over
    state.adoptions, state.announced, state.stopped, state.failures = {}, {}, "", 0

    lineage = Lineage(state)
    renames = lineage.names_since(epoch, (agent for row in rows for agent in row.agents))
    dropped = lineage.given_up_since(epoch)
    if (before := state.rollback) is not None and before.running:
        before.state, before.ended_at = SUPERSEDED, at
    known = Numbers(*map(max, numbers_of(state), seen))
    state.incarnation, state.session, state.epoch, state.term = (_leap(number, at) for number in known)
    state.skipped = (*state.skipped, (known.epoch + 1, state.epoch))
    state.topology.version = _leap(state.topology.version, at)
    state.ended_through, state.base, state.leader = state.epoch, epoch, ""
    state.rollbacks[state.incarnation] = RollbackRecord(
        incarnation=state.incarnation,
        epoch=epoch,
        manifest="" if base is None else base.manifest,
        cause=_CAUSE,
        automatic=False,
        state=SUPERSEDED,
        terms=(state.term,),
        topology=state.topology.version,
        renames=tuple(sorted(renames.items())),
        dropped=tuple(sorted(dropped)),
        started_at=at,
        ended_at=at,
    )


def _leap(number: int, at: int) -> int:
    by_the_clock = (at - _COUNTED_FROM_NS) // _NS_PER_NUMBER
    return by_the_clock if by_the_clock > number else number + _LEAP_MIN


def _take_epochs(state: LedgerState, stored: Mapping[int, EpochRecord], epoch: int) -> None:
    """From now on the ledger keeps what the store has."""
    state.epochs = {
        number: record
        for number, record in state.epochs.items()
        if not record.open and (number not in stored or stored[number].manifest == record.manifest)
    }
    for number, record in state.epochs.items():
        record.retired |= record.kept and number not in stored
    newer = {number: record for number, record in stored.items() if number > state.committed}
    state.epochs = {**newer, **state.epochs}
    state.committed_count += len(newer)
    state.savepoints = {name: each for name, each in state.savepoints.items() if each.epoch in stored}
    for number in {epoch, *(each.epoch for each in state.savepoints.values())} - {0}:
        readmit(state, stored[number])
    state.committed = max((number for number, record in state.epochs.items() if record.kept), default=0)
    state.sealed_manifest = state.epochs[state.committed].manifest if state.committed else ""


def _take_members(state: LedgerState, base: EpochRecord, rows: Collection[ManifestMember]) -> None:
    """The epoch says who has which agents, unless the ledger knows of a later topology."""
    # The agents of a part that the epoch does not confirm need a host in the rollback, as if they had been resumed.
    state.suspended = tuple(part for part in state.suspended if part.epoch >= base.epoch or part.row() in rows)
    state.sharded = tuple(sorted({*state.sharded, *(kind for row in rows for kind in (row.shards or NO_SHARDS).kinds)}))
    state.session = max([state.session, *(row.session for row in rows)])
    if base.topology <= state.topology.version:
        return
    members = []
    for row in (each for each in rows if not each.left):
        record = state.participants.setdefault(
            row.participant,
            ParticipantRecord(id=row.participant, session=row.session, boot_id="", state=LOST, declared=row.agents),
        )
        record.session, record.state, record.cause = max(record.session, row.session), LOST, _CAUSE
        record.agents, record.shards, record.hands_over = row.agents, row.shards or NO_SHARDS, False
        record.lost_as_member = True
        members.append(record.member())
    state.topology = TopologyRecord(version=base.topology, members=tuple(members))
