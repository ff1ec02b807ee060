"""Assigns a live host to recover each lost participant whose log is in a database.

The host runs a *recovery worker* (`StandIn` in the protocol): a new instance of the lost participant, which takes over
the log, registers under the lost id, and shuts down gracefully. A takeover is thus a restart followed by a handover,
and needs no rules of its own.

Rules:
    * No automatic rollback abandons a lost member while some host may still recover it.
    * Any host is eligible, whatever its code. Only the recovery worker can find out that a log needs specific code.
    * A recovery worker gets a session only while its host is assigned, so no participant can impersonate another.
    * The takeover delay runs only while there is a host, so hosts that return together continue their own logs.
    * The takeover delay is cut short while a host is shutting down. That host needs an epoch within its grace period,
      and no epoch completes while a member is lost. An early recovery undoes nothing.
    * A member that was lost before it began its log causes no rollback. Its recovery worker writes the first base, and
      a process that returns meanwhile waits. If no recovery worker is expected, it writes that itself.
    * Recovery is needed even after a rollback without the participant, since its log may hold acknowledged input.
    * After `cleancut recover`, the ledger may not know where a log is. Hosts then look for it in their database.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.ledger import EpochRecord, ParticipantRecord, RollbackRecord
from coordinator.ledger.commands import sentence
from coordinator.ledger.records import RESTORING
from protocol.control.messages import NewMember, Register, StandIn, StandInFailed
from protocol.ids import Instant

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.leases import Lease

RECOVERY_RETRY_NS: Final = 2_000_000_000
"""The delay after a recovery worker has failed or was lost."""


class _Absent(msgspec.Struct):
    """A lost participant that needs a recovery worker."""

    record: ParticipantRecord
    since: Instant
    kinds: tuple[str, ...] = ()
    """The agent kinds of its shards."""
    able: list[ParticipantRecord] = msgspec.field(default_factory=list)
    """Hosts whose own logs are in a database."""
    asked: ParticipantRecord | None = None
    failed: dict[int, Instant | None] = msgspec.field(default_factory=dict)
    """By the host's session: when it may be asked again; None: never."""
    last_error: str = ""
    incompatibility: str = ""
    """Why the hosts' code is incompatible with the log, or "" if it may be compatible."""

    def hosts(self) -> list[ParticipantRecord]:
        """Return the candidate hosts that have not refused permanently."""
        return [host for host in self.able if self.failed.get(host.session, 0) is not None]


class RecoveryWorkers:
    """Assigns recovery workers. Part of `Leader`; active only while it leads."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self.begin()

    def begin(self) -> None:
        """Reset for a new term, once this leader's `LeadCommand` is applied."""
        self._absent: dict[str, _Absent] = {}
        self._planned = -1
        """The ledger's `membership` for which `_absent` was made."""

    # --- reading ------------------------------------------------------------------------------------------------------

    def expected(self, participant: str) -> bool:
        """Whether a recovery worker may still start for this participant."""
        absent = self._absent.get(participant)
        return absent is not None and self._wait_ns(absent) > 0 and bool(absent.hosts())

    def will_begin_log(self, record: ParticipantRecord, now: Instant) -> bool:
        """Whether a recovery worker is about to write the first base of a lost member's log, if that has none."""
        if self._planned != self._context.ledger.state.membership:
            self._plan(now)
        absent = self._absent.get(record.id)
        if absent is None or absent.failed or self._context.ledger.policy.durability != "turn":
            return False
        return record.shared_log and self.expected(record.id) and self._as_new(record) is not None

    def log_to_begin(self, record: ParticipantRecord) -> NewMember | None:
        """Describe a lost member to its next process, if a rollback for its missing log would undo others' answers."""
        new = self._as_new(record) if len(self._context.ledger.state.topology.members) > 1 else None
        if new is None:
            return None
        returns = bool(record.before) and not new.restored
        if returns and not {*new.member.agents} <= {*record.declared}:
            return None  # a first base cannot name the effect ledgers that those agents have had elsewhere
        return msgspec.structs.replace(new, boot_id=record.boot_id, returns=returns or msgspec.UNSET)

    def incompatibility(self, participant: str) -> str:
        """Explain why no live host has the code to recover this participant, or return "" if one may."""
        absent = self._absent.get(participant)
        return "" if absent is None or absent.hosts() else absent.incompatibility

    def is_assigned(self, message: Register) -> bool:
        """Whether this recovery worker's host is the one that was assigned."""
        absent = self._absent.get(message.participant)
        return absent is not None and absent.asked is not None and absent.asked.id == message.stands_in

    def describe(self) -> str:
        """Describe the recovery of the first lost member whose log is in a database, or return ""."""
        if not self._absent:
            return ""
        for member in self._context.ledger.participants.lost_members():
            absent = self._absent.get(member.id)
            if absent is not None and self._wait_ns(absent) and not self.incompatibility(member.id):
                if absent.last_error:
                    return f"; {absent.last_error}"
                if absent.asked is not None:
                    return f"; {absent.asked.id} is resuming from the log of {member.id}"
                if absent.able:
                    return f"; another host will resume from the log of {member.id} after takeover_after"
                return f"; no other host has log=, so none can resume from the log of {member.id}"
        return ""

    def next_instant(self) -> Iterator[Instant]:
        """Yield the instants at which this component needs a timer."""
        for absent in self._absent.values():
            yield Instant(absent.since + self._wait_ns(absent))
            yield from filter(None, absent.failed.values())

    # --- messages -----------------------------------------------------------------------------------------------------

    def failed(self, lease: Lease, message: StandInFailed, now: Instant) -> None:
        """Handle a recovery worker that failed before it got a session."""
        absent = self._absent.get(message.participant)
        if absent is None or absent.asked is None:
            return
        if (absent.asked.session, absent.record.session) == (lease.session, message.lost):
            absent.asked = None
            absent.failed[lease.session] = None if message.final else Instant(now + RECOVERY_RETRY_NS)
            absent.last_error = sentence(f"{lease.participant} cannot recover {absent.record.id}: {message.cause}")
            if message.unfit:
                absent.incompatibility = absent.record.needs or sentence(message.cause)

    def catch_up(self, session: int) -> None:
        """Resend the assignments of a session that has just registered."""
        for absent in self._absent.values():
            if absent.asked is not None and absent.asked.session == session:
                self._assign(absent, absent.asked)

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def reconcile(self, now: Instant) -> None:
        """Assign a host to each lost participant whose takeover delay has passed."""
        if self._planned != self._context.ledger.state.membership:
            self._plan(now)
        for absent in self._absent.values():
            wait_ns = self._wait_ns(absent)
            if absent.asked is None and wait_ns and now >= absent.since + wait_ns:
                ready = [host for host in absent.hosts() if (absent.failed.get(host.session) or now) <= now]
                if ready and not self._awaits_rollback(absent.record):
                    self._assign(absent, min(ready, key=lambda host: self._rank(absent, host)))

    def _awaits_rollback(self, record: ParticipantRecord) -> bool:
        """Whether a lost member's recovery must wait for the running rollback, which can still complete.

        Until then `_as_new` cannot describe the member, so its recovery worker would replay the previous incarnation's
        log. That forces another rollback, which undoes what the other members have answered in the meantime.
        """
        context = self._context
        rollback = context.ledger.state.rollback
        if not record.shared_log or context.ledger.policy.durability != "turn":
            return False
        if rollback is None or rollback.state != RESTORING or record.id not in rollback.members:
            return False
        if context.proposals.busy("restored"):
            return True  # a lost member's acknowledgement may be on its way into the ledger
        lost = {member.id for member in context.ledger.participants.lost_members()}
        return all(member.restored for name, member in rollback.members.items() if name in lost)

    def _wait_ns(self, absent: _Absent) -> int:
        """How long to wait for the participant itself to return. 0 means forever."""
        policy = self._context.ledger.policy
        wait_ns = 0 if policy.recovery == "off" else policy.takeover_after_ns
        if _delays_shutdown(absent):
            wait_ns = min(wait_ns, RECOVERY_RETRY_NS)
        # A recovery worker is also lost when the participant returns and takes its log. Give it time to register.
        return RECOVERY_RETRY_NS if absent.record.stands_in and wait_ns and not self._context.in_database else wait_ns

    def _plan(self, now: Instant) -> None:
        ledger = self._context.ledger
        self._planned = ledger.state.membership
        sharing = [record for record in ledger.state.participants.values() if record.shared_log]
        hosts = [record for record in sharing if record.live and not record.stands_in]
        if hosts:
            sharing = [record for record in ledger.state.participants.values() if record.may_have_shared_log]
        members = {member.id: member for member in ledger.participants.lost_members()} if sharing else {}
        before = self._absent
        self._absent = {}
        for record in sorted((record for record in sharing if record.log_waits), key=lambda record: record.id):
            absent = before.get(record.id)
            if absent is None or absent.record.session != record.session:
                absent = _Absent(record, now)
            member = members.get(record.id)
            absent.kinds = () if member is None else tuple(sorted({*record.hosts, *member.hosts}))
            if not any(host.live for host in absent.able):
                absent.since = now
            absent.able = hosts
            if member is None and absent.incompatibility:
                # A restore has given up the turns that needed code. The input in the log needs none.
                absent.incompatibility = ""
                absent.failed.clear()
            if absent.asked is not None and not absent.asked.live:
                absent.asked = None
            self._absent[record.id] = absent

    def _rank(self, absent: _Absent, host: ParticipantRecord) -> tuple[object, ...]:
        """Rank a host. The lowest is connected, has not failed, is staying, has the same code and is unassigned."""
        lease = self._context.leases.lease(host.session)
        record = absent.record
        kinds = {*record.shards.kinds, *(agent.partition("/")[0] for agent in record.agents)}
        return (
            lease is None or lease.connection is None,
            absent.failed.get(host.session) or 0,
            host.hands_over,  # it cannot leave while a member is lost
            not _has_code(host, {*record.declared, *record.agents}),
            not {*record.shards.kinds} <= {*host.hosts},
            any(record.agent_versions.get(kind, 1) != host.agent_versions.get(kind, 1) for kind in kinds),
            sum(other.asked is host for other in self._absent.values()),
            host.id,
        )

    def _assign(self, absent: _Absent, host: ParticipantRecord) -> None:
        absent.asked = host
        record = absent.record
        command = StandIn(
            term=self._context.term,
            session=host.session,
            participant=record.id,
            lost=record.session,
            agents=record.declared,
            hosts=absent.kinds,
            targets=record.targets,
            newest=self._context.ledger.state.session,
            new=(record.shared_log and self._as_new(record)) or msgspec.UNSET,
        )
        self._context.send(host.session, command)

    def _as_new(self, record: ParticipantRecord) -> NewMember | None:
        """Describe the lost member as new, unless the ledger shows that its log was started.

        A recovery worker on another database finds no trace of the member there, and refuses.
        """
        ledger = self._context.ledger
        state = ledger.state
        if record.line or record.resumed or not ledger.participants.may_resume(record):
            return None

        def took_part(entry: EpochRecord | RollbackRecord | None) -> bool:
            part = None if entry is None or entry.incarnation != state.incarnation else entry.members.get(record.id)
            return part is not None and part.session == record.session

        if took_part(state.epochs.get(state.committed)):
            return None
        member = next(member for member in state.topology.members if member.id == record.id)
        return NewMember(member=member, ancestry=ledger.lineage.ancestry, restored=took_part(state.rollback))


def _delays_shutdown(absent: _Absent) -> bool:
    return any(host.hands_over for host in absent.able)


def _has_code(host: ParticipantRecord, agents: set[str]) -> bool:
    others = agents.difference(host.declared)
    return {agent.partition("/")[0] for agent in others} <= {*host.kinds}
