"""I43: a leader never takes a participant for silent while it hears its watchdog, and it still finds one that is frozen."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Final

from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorLife
    from simulations.cluster.participant import ParticipantLife

FOUND_NS: Final = 9 * SECOND
"""A leader that stays at work finds a frozen process in this time: the longest lease, the time to dial again, and a look."""
_HEARS_NS: Final = 500 * MS
"""A leader hears a watchdog if it has done so for this long, with no gap of this length."""
_LOOK_NS: Final = 100 * MS
_NOT_BY_TIME: Final = ("nothing listens", "another process", "its disk")
"""Causes of a loss that other faults bring about, whatever a watchdog says."""


class BusyOracle:
    """Compares what watchdogs have told leaders with whom these propose as lost."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "busy oracle")
        self._heard: dict[tuple[CoordinatorLife, int], tuple[int, int]] = {}
        """Leader and session -> since when it hears the watchdog, and when it did last."""
        self._accused: set[tuple[CoordinatorLife, int]] = set()

    def told(self, leader: CoordinatorLife, session: int) -> None:
        """A watchdog's word has reached a leader."""
        now = self._cluster.world.now
        since, last = self._heard.get((leader, session), (now, now))
        self._heard[leader, session] = since if now - last < _HEARS_NS else now, now
        if now - since > self._cluster.options.lease_ns:
            self._cluster.probes.hit("busy.beyond_its_lease")

    def proposed(self, leader: CoordinatorLife, text: str) -> None:
        """A leader proposes a command, perhaps not for the first time."""
        if '"mark-lost"' not in text:
            return
        command, now = json.loads(text), self._cluster.world.now
        key = leader, command["session"]
        if key in self._accused:
            return
        self._accused.add(key)
        since, last = self._heard.get(key, (now, now))
        if now - last < _HEARS_NS < now - since and not any(words in command["cause"] for words in _NOT_BY_TIME):
            raise Violation("I43", f"{leader.name} ends session {key[1]}, whose watchdog it hears: {command['cause']}")

    def frozen(self, life: ParticipantLife, session: int) -> None:
        """A process that was busy is stopped from now on."""
        leader = self._cluster.log.leader
        if leader is not None and session:
            self._look(life, session, leader, leader.leads_in, self._cluster.world.now + FOUND_NS)

    def _look(self, life: ParticipantLife, session: int, leader: CoordinatorLife, term: int | None, end: int) -> None:
        cluster = self._cluster
        record = leader.ledger.participants.by_session(session)
        at_work = leader.alive and leader.asleep is None and leader.machine.leading and leader.leads_in == term
        if (leader, session) in self._accused:
            cluster.probes.hit("busy.frozen_found")
        elif at_work and life.asleep is not None and record is not None and record.live:
            if cluster.world.now >= end:
                raise LivenessViolation("I43", f"{leader.name} has not found that {life.name} is frozen")
            cluster.world.after(_LOOK_NS, self._random, self._look, life, session, leader, term, end)
