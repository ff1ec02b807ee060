"""Probes that find out whether a participant is gone, or only its connection.

A live process listens for its peers, whatever happens to its control connection. So the leader keeps probing the
address of each participant that is not connected:

    * The port is closed: the process has ended, and the participant is lost at once.
    * The port is open or does not answer, or there is none (MQTT, in memory): the process may be alive, so it gets the
      whole silence timeout. A proxy that restarts closes connections, too.

An address of another network, or one behind a firewall, may always refuse. So a refusal counts at once only if the
address has accepted a probe of this leader, or belongs to a worker of a database, which others must be able to reach.
Otherwise it counts only against a participant that has had time to find a new leader, and has not. A wrong verdict
only costs a needless failover, because a process that was declared lost is fenced.
"""

from __future__ import annotations

from heapq import heappop, heappush
from typing import TYPE_CHECKING

from coordinator.leader.events import Probe, Probed
from protocol.backoff import Backoff
from protocol.ids import Instant
from protocol.limits import LEASE_NS, PROBE_PAUSE_NS, RECONNECT_NS, SUSPECT_NS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from coordinator.leader.context import LeaderContext
    from coordinator.leader.leases import Lease


def has_port(address: str) -> bool:
    """Whether a participant's own process listens at this address, unlike behind a broker or in memory."""
    return address.startswith("ws://")


class _Target:
    """One session's address."""

    __slots__ = ("address", "answers", "backoff", "in_progress")

    def __init__(self, address: str) -> None:
        self.address = address
        self.answers = False
        """Whether it has ever accepted a probe from this leader."""
        self.in_progress = False
        self.backoff = Backoff(first=PROBE_PAUSE_NS, most=SUSPECT_NS)
        """The delay before the next probe."""


class Prober:
    """The probes of one leader. Part of `Members`.

    Args:
        context: State shared by the leader's components.
    """

    def __init__(self, context: LeaderContext) -> None:
        self._context = context
        self._targets: dict[int, _Target] = {}
        """By session."""
        self._due: dict[int, int] = {}
        """Session that has to be probed -> number of its entry in `_queue`."""
        self._queue: list[tuple[Instant, int, int]] = []
        """(when, number, session) as a heap: it is read after each event, and all participants may lose their
        connections at once. Entries that `_due` does not name any more are skipped."""
        self._number = 0

    def clear(self) -> None:
        """Clear all state, at the start or end of a term."""
        self._targets.clear()
        self._due.clear()
        self._queue.clear()

    def attached(self, session: int, address: str, now: Instant) -> None:
        """A participant has registered, or this leader has inherited its session: probe its address."""
        self._due.pop(session, None)
        target = self._targets.get(session)
        if target is None or target.address != address:
            if not has_port(address):
                self._targets.pop(session, None)
                return
            target = self._targets[session] = _Target(address)
        if not target.answers:
            self._schedule(session, now)

    def disconnected(self, session: int, now: Instant) -> None:
        """Probe a session immediately, because its connection has closed."""
        target = self._targets.get(session)
        if target is not None:
            target.backoff.reset()
            self._schedule(session, now)

    def forget(self, session: int) -> None:
        """The session has ended."""
        self._targets.pop(session, None)
        self._due.pop(session, None)

    def start_due(self, now: Instant) -> None:
        """Start the probes that are due."""
        due = []
        while self._queue and (self._queue[0][0] <= now or self._is_void(self._queue[0])):
            entry = heappop(self._queue)
            if not self._is_void(entry):
                due.append(entry[1:])
        for _, session in sorted(due):
            del self._due[session]
            target = self._targets[session]
            if not target.in_progress and self._context.ledger.policy.recovery != "off":
                target.in_progress = True
                self._context.out.append(Probe(session=session, address=target.address))

    def answered(self, event: Probed, now: Instant) -> Lease | None:
        """A probe has ended; returns the lease of a participant that is lost according to it."""
        target = self._targets.get(event.session)
        if target is None or target.address != event.address:
            return None
        target.in_progress = False
        if event.found == "listens":
            target.answers = True
        lease = self._context.leases.lease(event.session)
        record = self._context.ledger.participants.by_session(event.session)
        if lease is None or record is None:
            return None
        # A recovery worker shares the port of its host, which stays open when it ends.
        lease.listens = event.found == "listens" and not record.stands_in
        if lease.connection is not None:
            return None
        # Probe again until it is back or the ledger has ended the session, because the command for that may fail, too.
        self._schedule(event.session, Instant(now + target.backoff.next()))
        is_overdue = not lease.has_registered and now - lease.heard_at > LEASE_NS + RECONNECT_NS
        is_conclusive = target.answers or self._context.in_database or is_overdue
        return lease if event.found == "refuses" and is_conclusive else None

    def next_instant(self) -> Iterator[Instant]:
        """Yield the instants at which this component needs a timer."""
        if self._queue:
            yield self._queue[0][0]

    def _schedule(self, session: int, at: Instant) -> None:
        self._number += 1
        self._due[session] = self._number
        heappush(self._queue, (at, self._number, session))

    def _is_void(self, entry: tuple[Instant, int, int]) -> bool:
        _, number, session = entry
        return self._due.get(session) != number
