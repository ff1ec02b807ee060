"""Keeps participants out of the cluster that could not exchange messages or epochs with its members.

A standalone coordinator is no peer: it may be unable to reach healthy participants, and may reach one that its peers
cannot. So it asks the participants. In a database the leader is a worker itself, and `coordinator.leader.fitness`
checks ports and evicts workers instead.

Rules:
    * A participant gets no session if the leader's store lacks the mark that it has written to its own.
    * It gets none if all peers that run agents have another kind of transport.
    * Behind a broker, it gets a session once a peer has had an echo from it.
    * With a port, it gets a session once a peer that would dial it has reached its address. Of two peers, the one
      whose id sorts first dials. If nobody would dial it, there is nothing to check.
    * A lost member that returns is refused only on evidence, since a refusal ends in a takeover. Its port is not
      checked, and peers that do not answer the leader do not count.
    * A drained member that hears none of its peers cannot hand its agents over. It is declared lost after the silence
      timeout, if another member is healthy. It may not return before its agents have moved.
"""

from __future__ import annotations

from heapq import nlargest
from typing import TYPE_CHECKING, Final

import msgspec

from coordinator.leader.events import CheckMark
from coordinator.leader.probing import has_port
from protocol.channels.addresses import without_key
from protocol.control.alerts import NOT_JOINED, UNREACHABLE_PEER, Alert
from protocol.control.messages import ReachPeer
from protocol.limits import HEARTBEAT_NS, NEIGHBOURS, REACH_NS, SUSPECT_NS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.events import MarkChecked
    from coordinator.leader.leases import Lease
    from coordinator.ledger import ParticipantRecord
    from protocol.control.alerts import Alerts
    from protocol.control.messages import PeerReached, Register
    from protocol.ids import Instant

_CUT_OFF: Final = "was drained, and could not reach its peers to hand its agents over"
_ANSWER_NS: Final = REACH_NS + SUSPECT_NS
_REMEMBERED_NS: Final = 3 * _ANSWER_NS
"""A refused participant tries again sooner than this, unless it has stopped."""
_FRESH_NS: Final = 6 * HEARTBEAT_NS
_TRANSPORTS: Final = {"ws": "websocket", "mqtt": "mqtt", "memory": "memory"}
"""The scheme of an address -> the name of its transport in the settings."""


class _Check(msgspec.Struct):
    """The attempts to reach one newcomer."""

    boot_id: str
    address: str
    awaited: set[int]
    """The sessions that have not answered yet."""
    until: int
    problem: str = "no member has answered the request to try it"
    """Empty once a member has reached it."""
    is_answered: bool = False


class _Mark(msgspec.Struct):
    """The search for one process's mark in the store."""

    asked_at: int
    missing_in: str | None = None
    """As in `MarkChecked`, or None until that arrives."""


class _Refusal(msgspec.Struct):
    reason: str
    at: int
    is_repeated: bool


class _Report(msgspec.Struct):
    """From a member's last heartbeat."""

    silent_peers: frozenset[str]
    at: int


class Reachability:
    """Part of `Leader`."""

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self.clear()

    def clear(self) -> None:
        """Forget all evidence, at the start of a term."""
        self._checks: dict[str, _Check] = {}
        self._marks: dict[str, _Mark] = {}
        """By boot id."""
        self._echoing: set[int] = set()
        """The sessions that can request an echo through their broker."""
        self._refusals: dict[str, _Refusal] = {}
        self._reports: dict[int, _Report] = {}
        self._cut_off_since: dict[int, int] = {}
        self._checked_at = 0
        self._unannounced: list[str] = []

    # --- joining ------------------------------------------------------------------------------------------------------

    def attached(self, session: int, message: Register) -> None:
        """A participant has registered."""
        if not message.stands_in:
            self._refusals.pop(message.participant, None)
        if message.echoes:
            self._echoing.add(session)

    def refusal_reason(self, message: Register, joining: Iterable[Register], now: Instant) -> str | None:
        """Return why a participant may not join, "" if it may, or None while that is not known.

        Args:
            message: Its registration.
            joining: The registrations that the ledger is about to accept.
            now: The current instant.
        """
        name = message.participant
        known = self._context.ledger.state.participants.get(name)
        if message.session or message.stands_in:
            return ""
        if known is not None and known.live:
            return ""  # the ledger decides about an id that is in use
        if self._is_lost_member(name) and (drained := self._why_not_back(name)):
            return drained
        joining_peers = [other for other in joining if _is_peer(other.participant, other.targets, message)]
        reason = self._other_store(message, now)
        if reason == "":
            reason = self._other_transport(message, joining_peers)
        if reason == "":
            reason = self._unreached(message, joining_peers, now)
        if reason:
            self._refusals[name] = _Refusal(reason, now, is_repeated=name in self._refusals)
        return reason

    def _why_not_back(self, name: str) -> str:
        known = self._context.ledger.state.participants.get(name)
        if known is None or not known.cordoned or known.loss != "cut-off":
            return ""
        return f"{name} {_CUT_OFF}. It joins when they have moved, or after `cleancut participants undrain {name}`"

    def _other_store(self, message: Register, now: Instant) -> str | None:
        if not message.marks_store:
            return ""
        mark = self._marks.get(message.boot_id)
        if mark is None:
            mark = self._marks[message.boot_id] = _Mark(asked_at=now)
            self._context.out.append(CheckMark(boot_id=message.boot_id))
        if not mark.missing_in:
            return mark.missing_in
        del self._marks[message.boot_id]
        return (
            f"{message.participant} has another store: what it writes does not appear in {mark.missing_in}. "
            "Give it the store= of the coordinators. A folder must be shared by all hosts, and not copied"
        )

    def mark_checked(self, event: MarkChecked) -> None:
        """The driver has looked for a mark."""
        if (mark := self._marks.get(event.boot_id)) is not None:
            mark.missing_in = event.missing_in

    def _other_transport(self, message: Register, joining: Sequence[Register]) -> str | None:
        own = _transport(message.address)
        peers = [record for record in self._peers_with_agents(message) if _transport(record.address)]
        if not own or any(_transport(record.address) == own for record in peers):
            return ""
        for record in peers:
            if self._is_connected(record.session):
                return (
                    f"{message.participant} has another transport: it uses {own}, and {record.id} uses "
                    f"{_transport(record.address)}. Give all participants the same transport="
                )
        is_undecided = bool(peers) or any(_transport(other.address) not in {"", own} for other in joining)
        return None if is_undecided else ""

    def _unreached(self, message: Register, joining: Sequence[Register], now: Instant) -> str | None:
        name = message.participant
        address = without_key(message.address)
        check = self._checks.get(name)
        if check is None or (check.boot_id, check.address) != (message.boot_id, address):
            start = self._start_echo_check if message.echoes else self._start_port_check
            return start(message, joining, now)
        if check.problem and now < check.until and any(map(self._is_connected, check.awaited)):
            return None
        del self._checks[name]
        if not check.is_answered and self._is_lost_member(name):
            return ""
        return check.problem and _unreachable(name, address, check.problem)

    def _start_echo_check(self, message: Register, joining: Sequence[Register], now: Instant) -> str | None:
        peers = self._peers_with_agents(message)
        connected = [record for record in peers if self._is_connected(record.session)]
        if echoing := [record for record in connected if record.session in self._echoing]:
            self._ask(echoing, message, now)
            return None
        if connected:
            return ""
        if self._is_lost_member(message.participant):
            # Peers that have disconnected probably died with it. Those that have yet to find this leader may be well.
            leases = [self._context.leases.lease(record.session) for record in peers]
            expects_peers = any(lease is not None and not lease.has_registered for lease in leases)
        else:
            expects_peers = bool(peers)
        return None if expects_peers or joining else ""

    def _start_port_check(self, message: Register, joining: Sequence[Register], now: Instant) -> str | None:
        is_dialed = message.dials and has_port(message.address)
        if not is_dialed or self._context.in_database or self._is_lost_member(message.participant):
            return ""
        name = message.participant
        address = without_key(message.address)
        records = self._context.ledger.state.participants.values()
        others = [record for record in records if record.live and not record.stands_in and has_port(record.address)]
        dialers = [record for record in others if _would_dial(record.id, record.targets, message)]
        connected = [record for record in dialers if self._is_connected(record.session)]
        if not connected:
            # It must not count as the first one while others register with a new leader, or start together with it.
            is_joining = any(_would_dial(other.participant, other.targets, message) for other in joining)
            return None if dialers or is_joining else ""
        for record in others:
            if without_key(record.address) == address and self._is_connected(record.session):
                return _unreachable(name, address, f"that is the address of {record.id}")
        self._ask(connected, message, now)
        return None

    def _ask(self, members: Iterable[ParticipantRecord], newcomer: Register, now: Instant) -> None:
        address = without_key(newcomer.address)
        sessions = [record.session for record in nlargest(NEIGHBOURS, members, key=lambda record: record.id)]
        self._checks[newcomer.participant] = _Check(newcomer.boot_id, address, set(sessions), until=now + _ANSWER_NS)
        for session in sessions:
            self._context.send(session, ReachPeer(peer=newcomer.participant, address=address))

    def answered(self, lease: Lease, message: PeerReached) -> None:
        """A member has tried to reach a newcomer."""
        check = self._checks.get(message.peer)
        if check is None or check.address != message.address or lease.session not in check.awaited:
            return
        check.awaited.remove(lease.session)
        check.is_answered = True
        if check.problem:
            check.problem = message.problem and f"{lease.participant} has tried it: {message.problem[:200]}"

    def alerts(self) -> dict[str, Alert]:
        """The participants that were refused more than once, by id."""
        refusals = self._refusals.items()
        return {name: Alert(kind=NOT_JOINED, detail=last.reason) for name, last in refusals if last.is_repeated}

    def _peers_with_agents(self, newcomer: Register) -> list[ParticipantRecord]:
        """Only these count, so that a misconfigured web server which starts first does not keep all workers out."""
        records = self._context.ledger.state.participants.values()
        hosts = (record for record in records if record.live and not record.stands_in and not record.agentless)
        return [record for record in hosts if _is_peer(record.id, record.targets, newcomer)]

    def _is_lost_member(self, name: str) -> bool:
        return any(member.id == name for member in self._context.ledger.participants.lost_members())

    def _is_connected(self, session: int) -> bool:
        lease = self._context.leases.lease(session)
        return lease is not None and lease.connection is not None

    # --- draining -----------------------------------------------------------------------------------------------------

    def reported(self, session: int, alerts: Alerts, now: Instant) -> None:
        """A heartbeat has arrived."""
        silent = frozenset(alert.peer for alert in alerts.listed if alert.kind == UNREACHABLE_PEER)
        self._reports[session] = _Report(silent, now)

    def check(self, now: Instant) -> Iterator[tuple[Lease, str]]:
        """Drop outdated evidence, and yield the drained members to evict, each with the cause."""
        context = self._context
        if now < self._checked_at + HEARTBEAT_NS:
            return
        self._checked_at = now
        self._checks = {name: check for name, check in self._checks.items() if now < check.until + _ANSWER_NS}
        self._refusals = {name: last for name, last in self._refusals.items() if now < last.at + _REMEMBERED_NS}
        self._reports = {session: report for session, report in self._reports.items() if now < report.at + _FRESH_NS}
        self._marks = {boot_id: mark for boot_id, mark in self._marks.items() if now < mark.asked_at + _REMEMBERED_NS}
        self._echoing = {session for session in self._echoing if context.leases.lease(session) is not None}
        if context.in_database:
            return
        earlier = self._cut_off_since
        drained = list(self._drained_with_silent_peers())
        unaware = {member.id for member in context.ledger.state.topology.members if not member.cordoned}
        self._unannounced = [record.id for record in drained if record.id in unaware]
        cut_off = [record.session for record in drained if self._is_cut_off(record)]
        self._cut_off_since = {session: earlier.get(session, now) for session in cut_off}
        for session in sorted({*earlier, *cut_off}):
            lease = context.leases.lease(session)
            if lease is None:
                continue
            if now - self._cut_off_since.get(session, now) <= context.leases.lease_ns:
                lease.evict_at = None
            elif lease.evict_at is None:
                # A renewed effect lease promises the participant its session for this long.
                lease.evict_at = now + SUSPECT_NS
            elif now >= lease.evict_at:
                yield lease, _CUT_OFF

    def take_unannounced_drains(self) -> list[str]:
        """Return, once per `check`, the drained members with a broken channel whose drain the topology lacks."""
        names = self._unannounced
        self._unannounced = []
        return names

    def _drained_with_silent_peers(self) -> Iterator[ParticipantRecord]:
        """Yield the drained participants that report a channel which does not work."""
        for session, report in self._reports.items():
            record = self._context.ledger.participants.by_session(session) if report.silent_peers else None
            if record is not None and record.live and record.cordoned:
                yield record

    def _is_cut_off(self, record: ParticipantRecord) -> bool:
        ledger = self._context.ledger
        if ledger.policy.recovery == "off" or not (record.agents or record.shards):
            return False
        others = [member for member in ledger.state.topology.members if member.id != record.id]
        # Without traffic, a participant connects only to its neighbours.
        if len(self._reports[record.session].silent_peers) < min(len(others), NEIGHBOURS):
            return False
        reports = (self._reports.get(member.session) for member in others if not member.cordoned)
        return any(report is not None and report.silent_peers <= {record.id} for report in reports)


def _transport(address: str) -> str:
    return _TRANSPORTS.get(address.partition(":")[0], "")


def _is_peer(member: str, targets: tuple[str, ...] | None, newcomer: Register) -> bool:
    sends = targets is None or newcomer.participant in targets
    receives = newcomer.targets is None or member in newcomer.targets
    return sends or receives


def _would_dial(member: str, targets: tuple[str, ...] | None, newcomer: Register) -> bool:
    return member < newcomer.participant and _is_peer(member, targets, newcomer)


def _unreachable(name: str, address: str, problem: str) -> str:
    if not has_port(address):
        return (
            f"no member reaches {name}, which may have another broker ({problem}). "
            "Give all participants the same transport=, and check the broker's access rules"
        )
    return f"no member reaches {name} at {address} ({problem}). Check the firewall, listen= and advertise="
