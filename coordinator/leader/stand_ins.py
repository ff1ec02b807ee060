"""The leader's work on lost participants whose log is in a database: a living host stands in for each.

A stand-in is one more process of the lost participant, inside that host. It takes the log over, registers under the lost id,
and leaves in order. So a takeover is a restart and a handover, and has no rules of its own.

Rules:
    * No rollback gives up a lost member while a host is there that may still stand in for it, or while only code is
      lacking (`lacking`).
    * Any host can stand in, whatever code it has. Only the stand-in can find out that a log needs code after all.
    * A stand-in gets a session only while its host has the order for it. So no key speaks for another unasked (P13).
    * A stand-in is due also if a rollback has gone on without the participant, since its log may have acknowledged input.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.ledger import ParticipantRecord
from coordinator.ledger.commands import sentence
from protocol.control.messages import NewMember, StandIn
from protocol.ids import Instant

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.leases import Lease
    from coordinator.ledger import EpochRecord, RollbackRecord
    from protocol.control.messages import Register, StandInFailed

STAND_IN_RETRY_NS: Final = 2_000_000_000
"""Pause after a stand-in has failed or was lost."""


class _Absent(msgspec.Struct):
    """A participant for which a stand-in is wanted."""

    record: ParticipantRecord
    since: Instant
    kinds: tuple[str, ...] = ()
    """Of the shards that it has."""
    able: list[ParticipantRecord] = msgspec.field(default_factory=list)
    """Hosts whose own logs are in a database."""
    asked: ParticipantRecord | None = None
    failed: dict[int, Instant | None] = msgspec.field(default_factory=dict)
    """By the host's session: when it may be asked again; None: never."""
    trouble: str = ""
    lacking: str = ""
    """Why the code of the hosts does not do; "": it may."""

    def hosts(self) -> list[ParticipantRecord]:
        """Those that have not refused for good."""
        return [each for each in self.able if self.failed.get(each.session, 0) is not None]


class StandIns:
    """Part of `Leader`; acts only while it leads."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self.begin()

    def begin(self) -> None:
        """This leader's own entry is applied."""
        self._absent: dict[str, _Absent] = {}
        self._planned = -1
        """The ledger's `membership` for which `_absent` was made."""

    # --- reading ------------------------------------------------------------------------------------------------------

    def expected(self, participant: str) -> bool:
        """Whether a stand-in may still come for this participant."""
        absent = self._absent.get(participant)
        return absent is not None and self._wait_ns(absent) > 0 and bool(absent.hosts())

    def lacking(self, participant: str) -> str:
        """Why no host that is there has the code to stand in for this participant; "": one may have it."""
        absent = self._absent.get(participant)
        return "" if absent is None or absent.hosts() else absent.lacking

    def is_ordered(self, message: Register) -> bool:
        """Whether the host that this stand-in names has the order for it."""
        absent = self._absent.get(message.participant)
        return absent is not None and absent.asked is not None and absent.asked.id == message.stands_in

    def in_words(self) -> str:
        """How it stands with the first lost member whose log is in a database; "": there is none."""
        for member in self._context.ledger.participants.lost_members() if self._absent else ():
            absent = self._absent.get(member.id)
            if absent is not None and self._wait_ns(absent) and not self.lacking(member.id):
                if absent.trouble:
                    return f"; {absent.trouble}"
                if absent.asked is not None:
                    return f"; {absent.asked.id} goes on from the log of {member.id}"
                if absent.able:
                    return f"; another host goes on from the log of {member.id} after takeover_after"
                return f"; no other host has log=, so none can go on from the log of {member.id}"
        return ""

    def next_instant(self) -> Iterator[Instant]:
        """When something here is due without any event."""
        for absent in self._absent.values():
            yield Instant(absent.since + self._wait_ns(absent))
            yield from filter(None, absent.failed.values())

    # --- messages -----------------------------------------------------------------------------------------------------

    def failed(self, lease: Lease, message: StandInFailed, now: Instant) -> None:
        """A stand-in has ended before it had a session."""
        absent = self._absent.get(message.participant)
        if absent is None or absent.asked is None:
            return
        if (absent.asked.session, absent.record.session) == (lease.session, message.lost):
            absent.asked = None
            absent.failed[lease.session] = None if message.final else Instant(now + STAND_IN_RETRY_NS)
            absent.trouble = sentence(f"{lease.participant} cannot stand in for {absent.record.id}: {message.cause}")
            if message.unfit:
                absent.lacking = absent.record.needs or sentence(message.cause)

    def brief(self, session: int) -> None:
        """Repeat the orders of a session that has just registered."""
        for absent in self._absent.values():
            if absent.asked is not None and absent.asked.session == session:
                self._order(absent, absent.asked)

    # --- the level ----------------------------------------------------------------------------------------------------

    def keep(self, now: Instant) -> None:
        """Do what is missing."""
        if self._planned != self._context.ledger.state.membership:
            self._plan(now)
        for absent in self._absent.values():
            wait_ns = self._wait_ns(absent)
            if absent.asked is None and wait_ns and now >= absent.since + wait_ns:
                ready = [each for each in absent.hosts() if (absent.failed.get(each.session) or now) <= now]
                if ready:
                    self._order(absent, min(ready, key=lambda each: self._burden(absent, each)))

    def _wait_ns(self, absent: _Absent) -> int:
        """How long the participant itself is waited for; 0: for ever."""
        policy = self._context.ledger.policy
        wait_ns = 0 if policy.recovery == "off" else policy.takeover_after_ns
        # A stand-in is lost, too, when the participant itself comes back and takes the log. That one then has a moment.
        return STAND_IN_RETRY_NS if absent.record.stands_in and wait_ns and not self._context.in_database else wait_ns

    def _plan(self, now: Instant) -> None:
        ledger = self._context.ledger
        self._planned = ledger.state.membership
        sharing = [record for record in ledger.state.participants.values() if record.shared_log]
        hosts = [record for record in sharing if record.live and not record.stands_in]
        members = {member.id: member for member in ledger.participants.lost_members()} if sharing else {}
        before, self._absent = self._absent, {}
        for record in sorted((each for each in sharing if each.log_waits), key=lambda each: each.id):
            absent = before.get(record.id)
            if absent is None or absent.record.session != record.session:
                absent = _Absent(record, now)
            member = members.get(record.id)
            absent.kinds = () if member is None else tuple(sorted({*record.hosts, *member.hosts}))
            absent.able = hosts
            if member is None and absent.lacking:
                # A restore has given up the turns that needed code. The input in the log needs none.
                absent.lacking = ""
                absent.failed.clear()
            if absent.asked is not None and not absent.asked.live:
                absent.asked = None
            self._absent[record.id] = absent

    def _burden(self, absent: _Absent, host: ParticipantRecord) -> tuple[object, ...]:
        """The least is asked: one that is connected, has not failed, stays, has the same code and no other order."""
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
            sum(each.asked is host for each in self._absent.values()),
            host.id,
        )

    def _order(self, absent: _Absent, host: ParticipantRecord) -> None:
        absent.asked, record = host, absent.record
        order = StandIn(
            term=self._context.term,
            session=host.session,
            participant=record.id,
            lost=record.session,
            agents=record.declared,
            hosts=absent.kinds,
            targets=record.targets,
            newest=self._context.ledger.state.session,
            new=self._as_new(record) or msgspec.UNSET,
        )
        self._context.send(host.session, order)

    def _as_new(self, record: ParticipantRecord) -> NewMember | None:
        """The lost member, unless the ledger shows that its log has begun. Only beside the ledger is a missing log evidence."""
        ledger = self._context.ledger
        state = ledger.state
        if not self._context.in_database or record.line or record.resumed or not ledger.participants.may_go_on(record):
            return None

        def took_part(each: EpochRecord | RollbackRecord | None) -> bool:
            part = None if each is None or each.incarnation != state.incarnation else each.members.get(record.id)
            return part is not None and part.session == record.session

        if took_part(state.epochs.get(state.committed)):
            return None
        member = next(each for each in state.topology.members if each.id == record.id)
        return NewMember(member=member, ancestry=ledger.lineage.ancestry, restored=took_part(state.rollback))


def _has_code(host: ParticipantRecord, agents: set[str]) -> bool:
    others = agents.difference(host.declared)
    return {agent.partition("/")[0] for agent in others} <= {*host.kinds}
