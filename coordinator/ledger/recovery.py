"""Disaster recovery: reconciles a ledger with the store, after either was lost or restored from a backup. No I/O.

The recovered ledger starts from whatever is left of the old one, which may be nothing. It has no live sessions.

* If turns are logged and the store shows no change that the ledger lacks, the incarnation continues. Members return
  with their logs, as after a crash. A log that is ahead of the ledger still forces a rollback
  (`coordinator.ledger.registration`).
* Otherwise a placeholder rollback is recorded, which makes the next leader run a real one to the same epoch.

The lost ledger may have assigned numbers that left no trace here, and participants, sinks and effect ledgers reject
numbers below those they have seen. So all counters *leap* to the current time, in tenths of a second. Adding a fixed
amount would not be enough, because a backup knows nothing of later recoveries.

Recovery may also open a *gap*: a period in which steps may have run that no effect ledger records.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from coordinator.ledger.lineage import Lineage
from coordinator.ledger.records import (
    COMMITTED,
    JOINING,
    LEAVING,
    LEFT,
    LOST,
    SUPERSEDED,
    EpochRecord,
    Leap,
    MemberRecord,
    ParticipantRecord,
    RollbackRecord,
    TopologyRecord,
)
from protocol.control.gaps import Gap
from protocol.epochs.ledger_copy import Numbers
from protocol.restore.former_hosts import record_stays
from protocol.shards import NO_SHARDS

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from coordinator.ledger.records import LedgerState
    from protocol.epochs.manifest import ManifestMember

_COUNTED_FROM_NS: Final = 1_735_689_600 * 1_000_000_000
"""The beginning of 2025."""
_NS_PER_NUMBER: Final = 100_000_000
"""No cluster sustains more than ten epochs, sessions or rollbacks a second."""
_LEAP_MIN: Final = 1_000
"""The increment for a counter that is already ahead of the time, because of a wrong clock."""
_NAMED_MAX: Final = 3
_CAUSE: Final = "`cleancut recover` has rebuilt the ledger"


def numbers_of(state: LedgerState) -> Numbers:
    """Return the ledger's counters."""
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
    """Return the stored epochs from which the cluster may resume, newest first, except those a rollback discarded."""
    rollbacks = state.rollbacks.values()
    return [
        number
        for number, record in sorted(stored.items(), reverse=True)
        if number > state.committed
        or number == state.base
        or all(number <= rollback.epoch for rollback in rollbacks if rollback.incarnation > record.incarnation)
    ]


def readmit(state: LedgerState, record: EpochRecord) -> None:
    """Make a retired epoch restorable again, after it came back from a backup."""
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
    logs_count: bool = False,
) -> None:
    """Modify a ledger so that the cluster resumes from a stored epoch.

    Args:
        state: What is left of the ledger; perhaps an empty one.
        stored: All epochs that have a manifest in the store.
        epoch: One of the `candidates`; 0: the start.
        rows: The members of that epoch, with their agents.
        seen: The highest numbers of which the store has a trace.
        at: Wall clock, ns.
        logs_count: Whether turn logs may be resumed, because the store is not known to have lost anything.
    """
    policy = state.policy
    keeps_incarnation = logs_count and _is_up_to_date(state, stored.get(epoch), seen)
    _take_epochs(state, stored, epoch)
    base = state.epochs.get(epoch)
    if base is not None:
        _take_members(state, base, rows)
    if keeps_incarnation:
        _await_logs(state, seen, at)
    else:
        _require_rollback(state, epoch, rows, seen, at)
    # With epoch durability a reply waits for its epoch, so only a store that has lost data can undo one.
    if policy is None or policy.durability == "turn" or not logs_count:
        state.replies_unknown_before = state.epoch


class Evidence(NamedTuple):
    """What `cleancut recover` has found out about the effect ledgers."""

    originals: Collection[str] = ()
    """Participants whose original logs, not copies, were found in their own folders."""
    restored_from_backup: Collection[str] = ()
    """Participants whose logs come from the backup."""
    backup: str = ""
    """The backup's creation time as text, or "" if no backup was given."""
    promises_steps: bool = False
    """The backup is from an earlier release, which promised that steps resume once its logs are restored."""
    horizon: int = 0
    """The epoch before which retention dropped step records, if the cluster resumes from an earlier one; else 0."""


def mark_gap(state: LedgerState, evidence: Evidence, *, at: int) -> None:
    """Open a gap, unless all steps since the recovered epoch are known to be in their effect ledgers."""
    hosts = {member.id for member in state.topology.members if member.agents or member.shards}
    hosts |= {part.participant for part in state.suspended}
    in_database = {record.id for record in state.participants.values() if record.shared_log}
    unseen = sorted({*evidence.restored_from_backup, *(hosts & in_database), *hosts.difference(evidence.originals)})
    names = ", ".join(unseen[:_NAMED_MAX]) + (" and others" if unseen[_NAMED_MAX:] else "")
    if unseen and evidence.backup:
        why = f"the backup of {evidence.backup} was put back, and what {names} did since may be lost"
    elif unseen:
        why = f"`cleancut recover` could not see whether the logs of {names} have lost their end"
    elif evidence.horizon:
        why = f"steps between epochs {Lineage(state).recovery_epoch} and {evidence.horizon} are forgotten by retention"
    else:
        return
    holds = not (evidence.promises_steps and evidence.restored_from_backup)
    # The session's number has just leapt, so no other gap has this name.
    state.gaps = state.gaps.with_open(Gap(name=f"recover/{state.session}", why=why, at=at, holds=holds))


def mark_older_database(state: LedgerState, *, at: int) -> None:
    """Open a gap after a database was recovered. Even one that looks empty may have lost workers and their steps."""
    why = "the database was restored or has failed over, and may have lost commits"
    state.gaps = state.gaps.with_open(Gap(name=f"recover/{state.session}", why=why, at=at))


def forget_addresses(state: LedgerState) -> None:
    """Clear all addresses, so that a restored copy never contacts processes of the original cluster."""
    for record in state.participants.values():
        record.address = ""
    state.topology.members = tuple(replace(member, address="") for member in state.topology.members)


def _require_rollback(state: LedgerState, epoch: int, rows: Collection[ManifestMember], seen: Numbers, at: int) -> None:
    """End all sessions, and the incarnation."""
    base = state.epochs.get(epoch)
    hosts = {agent: member.id for member in state.topology.members for agent in member.agents}
    record_stays(state.stays, hosts, hosts, (), state.incarnation)
    for record in state.participants.values():
        if record.live:
            record.state = LOST
            record.cause = _CAUSE
            record.ended_at = at
            record.lost_as_member = True
        record.damaged = True  # its turn log continues an incarnation that is over
    state.adoptions = {}
    state.announced = {}
    state.stopped = ""
    state.failures = 0

    lineage = Lineage(state)
    renames = lineage.names_since(epoch, (agent for row in rows for agent in row.agents))
    dropped = lineage.given_up_since(epoch)
    if (before := state.rollback) is not None and before.running:
        before.state = SUPERSEDED
        before.ended_at = at
    state.incarnation = _advance_counters(state, seen, at)
    state.base = epoch
    state.leap = None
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


def _is_up_to_date(state: LedgerState, newest: EpochRecord | None, seen: Numbers) -> bool:
    """Whether no membership change was in progress, and the store shows no rollback or topology unknown here."""
    policy = state.policy_in_force
    topology = state.topology
    known = Lineage(state).recovery_epoch
    if policy.durability != "turn" or policy.recovery == "off" or state.stopped or not state.incarnation_begun:
        return False
    in_transition = (record.state in {JOINING, LEAVING} for record in state.participants.values())
    if not topology.members or topology.leaving or state.adoptions or any(in_transition):
        return False
    if seen.incarnation > state.incarnation or (state.leap is not None and state.leap.missed):
        return False
    if newest is None:
        return not known
    is_later = newest.epoch > known and newest.incarnation == state.incarnation
    return (newest.epoch == known or is_later) and newest.topology <= topology.version


def _await_logs(state: LedgerState, seen: Numbers, at: int) -> None:
    """End all sessions, as if each participant had crashed."""
    for record in state.participants.values():
        if record.live:
            record.state = LOST
            record.cause = _CAUSE
            record.ended_at = at
            record.lost_as_member = True
            if record.agentless:
                record.state = LEFT
                record.lost_as_member = False
                state.topology.dismissed = (*state.topology.dismissed, record.id)
    first = state.leap.sessions[0] if state.leap is not None and state.just_recovered else state.session + 1
    incarnation = _advance_counters(state, seen, at)
    state.leap = Leap(incarnation=incarnation, sessions=(first, state.session))
    state.announced = {}


def _advance_counters(state: LedgerState, seen: Numbers, at: int) -> int:
    """Advance all counters except the incarnation, whose new value is returned instead."""
    known = Numbers(*map(max, numbers_of(state), seen, strict=False))
    incarnation, state.session, state.epoch, state.term = (_leap(number, at) for number in known)
    state.skipped = (*state.skipped, (known.epoch + 1, state.epoch))
    state.topology.version = _leap(state.topology.version, at)
    state.ended_through = state.epoch
    state.leader = ""
    return incarnation


def _leap(number: int, at: int) -> int:
    by_the_clock = (at - _COUNTED_FROM_NS) // _NS_PER_NUMBER
    return by_the_clock if by_the_clock > number else number + _LEAP_MIN


def _take_epochs(state: LedgerState, stored: Mapping[int, EpochRecord], epoch: int) -> None:
    """Align the ledger's epochs and savepoints with those in the store."""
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
    state.savepoints = {name: savepoint for name, savepoint in state.savepoints.items() if savepoint.epoch in stored}
    for number in {epoch, *(savepoint.epoch for savepoint in state.savepoints.values())} - {0}:
        readmit(state, stored[number])
    state.committed = max((number for number, record in state.epochs.items() if record.kept), default=0)
    state.sealed_manifest = state.epochs[state.committed].manifest if state.committed else ""


def _take_members(state: LedgerState, base: EpochRecord, rows: Collection[ManifestMember]) -> None:
    """Take the placement of agents from the epoch, unless the ledger has a later topology."""
    # The agents of a part that the epoch does not confirm need a host in the rollback, as if they had been resumed.
    state.suspended = tuple(part for part in state.suspended if part.epoch >= base.epoch or part.row() in rows)
    state.sharded = tuple(sorted({*state.sharded, *(kind for row in rows for kind in (row.shards or NO_SHARDS).kinds)}))
    state.session = max([state.session, *(row.session for row in rows)])
    # A log that lacks this cut is an older copy (`protocol.control.written`).
    reports = {
        row.participant: MemberRecord(session=row.session, snapshot=row.snapshot) for row in rows if not row.left
    }
    base.members = base.members or dict(sorted(reports.items()))
    if base.topology <= state.topology.version:
        return
    members = []
    for row in (row for row in rows if not row.left):
        record = state.participants.setdefault(
            row.participant,
            ParticipantRecord(id=row.participant, session=row.session, boot_id="", state=LOST, declared=row.agents),
        )
        if row.session > record.session:
            # The record describes an earlier process, which may have kept its log elsewhere.
            record.session = row.session
            record.boot_id = ""
            record.forgotten = False
        record.state = LOST
        record.cause = _CAUSE
        record.stored_loss = UNSET
        record.agents = row.agents
        record.shards = row.shards or NO_SHARDS
        record.hosts = tuple(sorted({*record.hosts, *record.shards.kinds}))
        record.hands_over = False
        record.lost_as_member = True
        members.append(record.member())
    state.topology = TopologyRecord(version=base.topology, members=tuple(members))
