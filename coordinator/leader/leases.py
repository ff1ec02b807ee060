"""Tracks which participants are connected, when each last sent a message, and which have accepted the topology.

The table is local to one leader. A lease runs on its monotonic clock, from the participant's last message.

All leases restart after a leader change, and are extended by `RECONNECT_NS` until the first message. A participant
must first notice that the old leader is gone, and may try a hung coordinator before it finds this one. Without the
extension, a leader failure would end every session. The same applies after this leader itself was paused (a stopped
process, a stalled loop), because it may have missed messages.

The ledger decides who is a member. This table only knows how to reach them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from protocol.control.alerts import DATABASE_UNAVAILABLE, DISK_FULL, OPEN_FILES, UNREACHABLE_PEER, Alerts
from protocol.control.lease import LeaseRule
from protocol.control.load import LoadReport
from protocol.control.permits import LimitBacklog
from protocol.ids import Instant
from protocol.limits import LEASE_CHECKS, LEASE_NS, RECONNECT_NS

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger import Ledger, TopologyRecord

_DELAYING_ALERTS: Final = frozenset({UNREACHABLE_PEER, DATABASE_UNAVAILABLE, DISK_FULL, OPEN_FILES})


class Lease(msgspec.Struct, kw_only=True):
    """One live session."""

    participant: str
    session: int
    heard_at: Instant
    connection: int | None = None
    disconnect_reason: str = ""
    """Why its last connection closed."""
    disconnected_at: Instant | None = None
    """When its connection closed. None if it is connected, or has never connected to this leader."""
    listens: bool = False
    """Its own port accepted the last probe."""
    evict_at: int | None = None
    """When it will be evicted as unfit (`coordinator.leader.fitness`). Its effect lease is not renewed meanwhile."""
    newcomer: bool = False
    """It became a member with the current topology version, and this leader saw that."""
    grace_ns: int = 0
    """Extra lease time, until its next message arrives."""
    has_registered: bool = False
    """It has registered with this leader."""
    load: LoadReport | None = None
    backlogs: tuple[LimitBacklog, ...] = ()
    """From its last heartbeat."""
    rule: LeaseRule = "none"
    """The effect lease rule that it was last sent."""
    trouble: str = ""
    """The latest problem that can delay its part of an epoch. It is kept after it has passed, to explain an abort."""
    trouble_at: Instant | None = None
    """When that was last seen."""

    def heard(self, now: Instant) -> None:
        """Renew the lease, because a message has arrived."""
        self.heard_at = now
        self.grace_ns = 0

    def reported(self, alerts: Alerts, now: Instant) -> None:
        """Keep the first alert of a heartbeat that can delay an epoch."""
        for alert in alerts.listed:
            if alert.kind in _DELAYING_ALERTS:
                is_named = alert.kind == UNREACHABLE_PEER
                self.trouble = alert.detail if is_named else f"{self.participant}: {alert.kind}, {alert.detail}"
                self.trouble_at = now
                return

    def trouble_since(self, since: Instant) -> str:
        """Return the latest problem, if it has lasted until this instant."""
        is_recent = self.trouble_at is not None and self.trouble_at >= since
        return self.trouble if is_recent or self.disconnected_at is not None else ""


class Leases:
    """All live sessions that this leader knows. `override_ns`, unless 0, replaces the policy's silence timeout."""

    def __init__(self, ledger: Ledger, override_ns: int) -> None:
        self._ledger = ledger
        self._override_ns = override_ns
        self.next_check = Instant(0)
        """When `silent` should next be called."""
        self._unsure_until = Instant(0)
        self._by_session: dict[int, Lease] = {}
        self._session_of: dict[int, int | None] = {}
        """Connection -> session; None: not registered yet."""
        self._not_ready: dict[int, None] = {}
        """Members of the current topology that are not connected or have not accepted it."""
        self._members: frozenset[int] = frozenset()
        """Sessions of the current topology. It is never iterated, so its order does not matter."""
        self._topology = 0
        self.topology_since = Instant(0)

    @property
    def lease_ns(self) -> int:
        """How long a participant may be silent."""
        return self._override_ns or self._ledger.policy.silence_timeout_ns

    @property
    def _pace_ns(self) -> int:
        """The time base for checks, capped so that a long timeout does not delay detecting disconnects or pauses."""
        return self._override_ns or min(self.lease_ns, LEASE_NS)

    # --- leadership -------------------------------------------------------------------------------------------------

    def begin(self, sessions: Iterable[tuple[str, int]], now: Instant) -> None:
        """A leader begins: all leases start now, with additional time to find this leader."""
        self._by_session = {
            session: Lease(participant=participant, session=session, heard_at=now, grace_ns=RECONNECT_NS)
            for participant, session in sessions
        }
        self._session_of = dict.fromkeys(self._session_of)
        self.next_check = Instant(now + self._pace_ns // LEASE_CHECKS)

    def end(self) -> list[int]:
        """Leadership is over; returns the connections, which stay open until they are closed."""
        self._by_session.clear()
        self._not_ready.clear()
        self._members = frozenset()
        return sorted(self._session_of)

    # --- connections ------------------------------------------------------------------------------------------------

    def connected(self, connection: int) -> None:
        """Track a new connection, which has not registered yet."""
        self._session_of[connection] = None

    def disconnected(self, connection: int, reason: str, now: Instant) -> int | None:
        """Remove a connection and return its session, if any. The lease still runs from the last message."""
        session = self._session_of.pop(connection, None)
        lease = None if session is None else self._by_session.get(session)
        if lease is not None and lease.connection == connection:
            lease.connection = None
            lease.disconnect_reason = reason
            lease.disconnected_at = lease.trouble_at = now
            lease.trouble = f"{lease.participant} was disconnected from the leader ({reason or 'no reason given'})"
            self._mark_not_ready(lease.session)
            return lease.session
        return None

    def is_open(self, connection: int) -> bool:
        """This connection was not reported as gone."""
        return connection in self._session_of

    def attach(self, participant: str, session: int, connection: int, now: Instant) -> int | None:
        """Bind a session to a connection; returns the connection that it replaces."""
        lease = self._by_session.get(session)
        if lease is None:
            lease = Lease(participant=participant, session=session, heard_at=now)
            self._by_session[session] = lease
        replaced = lease.connection
        if replaced is not None:
            self._session_of[replaced] = None
        lease.connection = connection
        lease.has_registered = True
        if lease.disconnected_at is not None:
            lease.trouble_at = now
        lease.disconnected_at = None
        lease.heard(now)
        self._session_of[connection] = session
        self._mark_not_ready(session)  # it has to accept the topology again, because it may have forgotten it
        return replaced if replaced != connection else None

    def expect(self, participant: str, session: int, now: Instant) -> None:
        """Start the lease of a session whose connection closed while it was being registered."""
        self._by_session.setdefault(session, Lease(participant=participant, session=session, heard_at=now))

    def lease_of(self, connection: int) -> Lease | None:
        """Return the lease of the live session registered on this connection, if any."""
        session = self._session_of.get(connection)
        return None if session is None else self._by_session.get(session)

    def lease(self, session: int) -> Lease | None:
        """The live session with this number."""
        return self._by_session.get(session)

    def all(self) -> Iterable[Lease]:
        """All live sessions."""
        return self._by_session.values()

    def forget(self, session: int) -> int | None:
        """A session has ended; returns its connection."""
        lease = self._by_session.pop(session, None)
        self._not_ready.pop(session, None)
        if lease is None or lease.connection is None:
            return None
        self._session_of[lease.connection] = None
        return lease.connection

    def __len__(self) -> int:
        return len(self._by_session)

    # --- topology ---------------------------------------------------------------------------------------------------

    def topology_set(self, topology: TopologyRecord, newcomers: Iterable[int], now: Instant) -> None:
        """The topology has changed: every member has to accept this version."""
        self._topology = topology.version
        self.topology_since = now
        for lease in self._by_session.values():
            lease.newcomer = False
        for session in newcomers:
            newcomer = self._by_session.get(session)
            if newcomer is not None:
                newcomer.newcomer = True
        self._not_ready = dict.fromkeys(member.session for member in topology.members)
        self._members = frozenset(self._not_ready)

    def accepted(self, session: int, version: int) -> None:
        """This participant can use all channels of this version."""
        lease = self._by_session.get(session)
        if version == self._topology and lease is not None and lease.connection is not None:
            self._not_ready.pop(session, None)
            # It no longer blocks the others, so from now on only its lease decides whether it is lost.
            lease.newcomer = False

    def not_ready(self) -> list[int]:
        """Sessions of members that have to connect, or accept the topology, before an epoch can start."""
        return sorted(self._not_ready)

    @property
    def all_ready(self) -> bool:
        """Every member is connected and has accepted the topology."""
        return not self._not_ready

    def _mark_not_ready(self, session: int) -> None:
        if session in self._members:
            self._not_ready[session] = None

    def suspected(self) -> str:
        """A participant whose connection has closed and that is neither back nor lost; "" if there is none."""
        return next((lease.participant for lease in self._by_session.values() if lease.disconnected_at is not None), "")

    # --- leases -----------------------------------------------------------------------------------------------------

    def busy(self, lease: Lease, now: Instant) -> None:
        """Restart the timeouts of a live process whose blocked event loop cannot send, connect or accept a topology."""
        lease.heard(now)
        if lease.connection is None:
            lease.grace_ns = RECONNECT_NS
        if lease.disconnected_at is not None:
            lease.disconnected_at = now
        if lease.newcomer:
            self.topology_since = now

    def was_awake(self, now: Instant) -> bool:
        """Whether this leader has run without pauses recently. A paused one may have been replaced unknowingly."""
        return self._unsure_until <= now <= self.next_check + self._pace_ns // 2

    def silent(self, now: Instant, suspect_ns: int | None = None) -> list[Lease]:
        """Return the sessions whose lease has expired, oldest first. Does nothing before `next_check`.

        Args:
            now: The current instant.
            suspect_ns: Recovery workers whose connection closed this long ago also expire.
                None: only the lease decides.
        """
        if now < self.next_check:
            return []
        slept_ns = now - self.next_check
        self.next_check = Instant(now + self._pace_ns // LEASE_CHECKS)
        if slept_ns > self._pace_ns // 2:
            self._unsure_until = Instant(now + self._pace_ns)
            for lease in self._by_session.values():
                lease.heard_at = now
                lease.grace_ns = RECONNECT_NS
                lease.disconnected_at = None
            self.topology_since = now  # the answers of newcomers may have come meanwhile, unread
            return []
        return [
            lease
            for _, lease in sorted(self._by_session.items())
            if now - lease.heard_at > self.lease_ns + lease.grace_ns
            or (
                suspect_ns is not None
                and lease.disconnected_at is not None
                and now - lease.disconnected_at > suspect_ns
                and self._ends_with_connection(lease)
            )
        ]

    def _ends_with_connection(self, lease: Lease) -> bool:
        # A recovery worker ends while its host's port stays open, so no probe could ever show that it is gone.
        record = self._ledger.participants.by_session(lease.session)
        return record is not None and bool(record.stands_in)
