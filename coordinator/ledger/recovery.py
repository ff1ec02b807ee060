"""Makes a ledger fit the store again, after one of the two was lost or put back from a copy (P12). Pure.

The recovered ledger goes on from the best that is left of the old one, which may be nothing. It has no live session.

* If turns are logged, and the store shows no change that the ledger lacks, its incarnation goes on. The members come back with their
  logs as after a crash. A log that knows more than the ledger takes everybody back after all (`coordinator.ledger.registration`).
* Otherwise its newest rollback is one that never ran. So the first thing that its leader does is a real rollback, to the same epoch.

The lost ledger may have given out numbers of which no trace is left here, and participants, sinks and effect ledgers refuse
numbers that are lower than those that they have seen. So all numbers leap to the time, counted in tenths of a second. A leap
by a fixed amount would not do: a backup knows nothing of the recoveries that came after it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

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
_NAMED_MAX: Final = 3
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
    logs_count: bool = False,
) -> None:
    """Change a ledger so that the cluster goes on from a stored epoch.

    Args:
        state: What is left of the ledger; perhaps an empty one.
        stored: All epochs that have a manifest in the store.
        epoch: One of the `candidates`; 0: the start.
        rows: The members of that epoch, with their agents.
        seen: The highest numbers of which the store has a trace.
        at: Wall clock, ns.
        logs_count: As far as is known, the store has lost nothing. So logs of turns may go on from it.
    """
    policy = state.policy
    goes_on = logs_count and _is_up_to_date(state, stored.get(epoch), seen)
    _take_epochs(state, stored, epoch)
    base = state.epochs.get(epoch)
    if base is not None:
        _take_members(state, base, rows)
    if goes_on:
        _await_logs(state, seen, at)
    else:
        _go_back(state, epoch, rows, seen, at)
    # With `epoch` a reply waits for its epoch, so only a store that has lost something can undo one.
    if policy is None or policy.durability == "turn" or not logs_count:
        state.replies_unknown_before = state.epoch


class Evidence(NamedTuple):
    """What `cleancut recover` has found out about the effect ledgers."""

    originals: Collection[str] = ()
    """Participants whose logs it has seen in their own folders, which are no copies."""
    brought_back: Collection[str] = ()
    """Participants whose logs come from the backup."""
    backup: str = ""
    """When that was made, in words; "": none was given."""
    promises_steps: bool = False
    """An earlier release has made it, with the promise that steps go on when its logs are back."""
    horizon: int = 0
    """Retention has let the steps before this epoch go, and the cluster goes on from an earlier one; 0: it does not."""


def mark_gap(state: LedgerState, found: Evidence, *, at: int) -> None:
    """Open a gap in a recovered ledger, unless all steps since its epoch are known to be in their effect ledgers (P14)."""
    hosts = {each.id for each in state.topology.members if each.agents or each.shards}
    hosts |= {part.participant for part in state.suspended}
    in_database = {each.id for each in state.participants.values() if each.shared_log}
    unseen = sorted({*found.brought_back, *(hosts & in_database), *hosts.difference(found.originals)})
    names = ", ".join(unseen[:_NAMED_MAX]) + (" and others" if unseen[_NAMED_MAX:] else "")
    if unseen and found.backup:
        why = f"the backup of {found.backup} was put back, and what {names} did since may be lost"
    elif unseen:
        why = f"`cleancut recover` could not see whether the logs of {names} have lost their end"
    elif found.horizon:
        why = f"steps between epochs {Lineage(state).recovery_epoch} and {found.horizon} are forgotten by retention"
    else:
        return
    holds = not (found.promises_steps and found.brought_back)
    # The session's number has just leapt, so no other gap has this name.
    state.gaps = state.gaps.with_open(Gap(name=f"recover/{state.session}", why=why, at=at, holds=holds))


def mark_older_database(state: LedgerState, *, at: int) -> None:
    """Open a gap in the recovered ledger of a cluster in a database. Even an empty one may have lost workers and their steps."""
    why = "the database was put back or has failed over, and what was done after its last commit is lost"
    state.gaps = state.gaps.with_open(Gap(name=f"recover/{state.session}", why=why, at=at))


def forget_addresses(state: LedgerState) -> None:
    """The processes of a recovered ledger may live on in the original of a copy. Nobody is to call them."""
    for record in state.participants.values():
        record.address = ""
    state.topology.members = tuple(replace(each, address="") for each in state.topology.members)


def _go_back(state: LedgerState, epoch: int, rows: Collection[ManifestMember], seen: Numbers, at: int) -> None:
    """End all sessions, and the incarnation."""
    base = state.epochs.get(epoch)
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
    state.incarnation, state.base, state.leap = _leap_numbers(state, seen, at), epoch, None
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
    """Whether no member or agent was on its way, and the store shows no rollback or topology that the ledger lacks."""
    policy, topology, known = state.policy_in_force, state.topology, Lineage(state).recovery_epoch
    if policy.durability != "turn" or policy.recovery == "off" or state.stopped or not state.incarnation_begun:
        return False
    on_its_way = (each.state in {JOINING, LEAVING} for each in state.participants.values())
    if not topology.members or topology.leaving or state.adoptions or any(on_its_way):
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
            record.state, record.cause, record.ended_at, record.lost_as_member = LOST, _CAUSE, at, True
            if record.agentless:
                record.state, record.lost_as_member = LEFT, False
                state.topology.dismissed = (*state.topology.dismissed, record.id)
    first = state.leap.sessions[0] if state.leap is not None and state.just_recovered else state.session + 1
    incarnation = _leap_numbers(state, seen, at)
    state.leap, state.announced = Leap(incarnation=incarnation, sessions=(first, state.session)), {}


def _leap_numbers(state: LedgerState, seen: Numbers, at: int) -> int:
    """Let all numbers leap but that of the incarnation, which is returned."""
    known = Numbers(*map(max, numbers_of(state), seen))
    incarnation, state.session, state.epoch, state.term = (_leap(number, at) for number in known)
    state.skipped = (*state.skipped, (known.epoch + 1, state.epoch))
    state.topology.version = _leap(state.topology.version, at)
    state.ended_through, state.leader = state.epoch, ""
    return incarnation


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
    # A log that lacks this cut is an older copy (`protocol.control.written`).
    reports = {
        row.participant: MemberRecord(session=row.session, snapshot=row.snapshot) for row in rows if not row.left
    }
    base.members = base.members or dict(sorted(reports.items()))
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
