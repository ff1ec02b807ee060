"""Checks failure detection for participants with a blocked event loop (invariant I43).

A watchdog process sends heartbeats on behalf of a blocked participant. The leader must not time the participant out
while these arrive, but it must still detect a process that is frozen together with its watchdog.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.cluster.participant import ParticipantProcess

DETECTION_NS: Final = 9 * SECOND
"""Time for a stable leader to detect a frozen process: the longest lease, a reconnect and one poll."""
_STEADY_NS: Final = 500 * MS
"""Heartbeats count as steady once they have arrived for this long without a gap of this length."""
_POLL_NS: Final = 100 * MS
_NON_TIMEOUT_CAUSES: Final = ("nothing listens", "another process", "its disk")
"""Failure causes other than a timeout. They are valid even while heartbeats arrive."""


class BusyOracle:
    """Compares the watchdog heartbeats that a leader receives with the sessions that it declares lost."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "busy oracle")
        self._heartbeats: dict[tuple[CoordinatorProcess, int], tuple[int, int]] = {}
        """(leader, session) -> times of the first and latest heartbeat in the current unbroken series."""
        self._declared_lost: set[tuple[CoordinatorProcess, int]] = set()

    def heartbeat_received(self, leader: CoordinatorProcess, session: int) -> None:
        """Record that a watchdog heartbeat reached a leader."""
        now = self._cluster.world.now
        since, last = self._heartbeats.get((leader, session), (now, now))
        self._heartbeats[leader, session] = since if now - last < _STEADY_NS else now, now
        if now - since > self._cluster.options.lease_ns:
            self._cluster.probes.hit("busy.beyond_its_lease")

    def proposed(self, leader: CoordinatorProcess, text: str) -> None:
        """Check a proposed ledger command. Only the first `mark-lost` for a session is checked."""
        if '"mark-lost"' not in text:
            return
        command = json.loads(text)
        now = self._cluster.world.now
        key = leader, command["session"]
        if key in self._declared_lost:
            return
        self._declared_lost.add(key)
        since, last = self._heartbeats.get(key, (now, now))
        if now - last < _STEADY_NS < now - since and not any(
            words in command["cause"] for words in _NON_TIMEOUT_CAUSES
        ):
            raise Violation("I43", f"{leader.name} ends session {key[1]}, despite its watchdog: {command['cause']}")

    def frozen(self, process: ParticipantProcess, session: int) -> None:
        """Start the detection deadline for a blocked process that has just been frozen."""
        leader = self._cluster.log.leader
        if leader is not None and session:
            self._poll(process, session, leader, leader.leads_in, self._cluster.world.now + DETECTION_NS)

    def _poll(
        self, process: ParticipantProcess, session: int, leader: CoordinatorProcess, term: int | None, deadline: int
    ) -> None:
        cluster = self._cluster
        record = leader.ledger.participants.by_session(session)
        still_leading = leader.alive and leader.asleep is None and leader.machine.leading and leader.leads_in == term
        if (leader, session) in self._declared_lost:
            cluster.probes.hit("busy.frozen_found")
        elif still_leading and process.asleep is not None and record is not None and record.live:
            if cluster.world.now >= deadline:
                raise LivenessViolation("I43", f"{leader.name} has not found that {process.name} is frozen")
            cluster.world.after(_POLL_NS, self._random, self._poll, process, session, leader, term, deadline)
