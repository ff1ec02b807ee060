"""Distinguishes a dead leader from a database outage (see `coordinator.election`). No I/O.

Both let the leader's lease expire. After an outage, all workers need a grace period to reconnect. But if the database
responded throughout, the old leader has already been silent for a full lease, and the others find the new leader
immediately, so none is needed.

A leader that is only busy may share an overloaded machine with the others. Takeovers would add to that load, so the
grace period applies then too.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.events import LeaderLapsed
from protocol.limits import LEAD_BEAT_NS

if TYPE_CHECKING:
    from coordinator.election import ClusterRow


class OutageDetector:
    """What one follower has seen of the leader."""

    def __init__(self) -> None:
        self._holder = ""
        self._term = self._answered_at = self._answers_since = 0
        self._busy_at: int | None = None
        self._lapsed: LeaderLapsed | None = None

    def saw(self, head: ClusterRow, now: int, waited_ns: int, *, ours: bool, failed: bool) -> None:
        """Record the result of one database round trip.

        Args:
            head: The lease row.
            now: Instant.
            waited_ns: How long a leader must be silent before it is replaced.
            ours: The lease is this coordinator's.
            failed: The database has not answered.
        """
        has_hung = now - self._answered_at > waited_ns // 2
        if failed or has_hung:
            self._answers_since = now
        if head.term != self._term:
            # The first round trip may end slightly after the poll from which the lease is counted.
            watched = ours and self._holder and now - self._answers_since >= waited_ns - LEAD_BEAT_NS
            # An older watchdog report may predate the leader's death.
            is_busy = self._busy_at is not None and now - self._busy_at < waited_ns * 3 // 5
            self._lapsed = LeaderLapsed(silent=self._holder) if watched and not is_busy else None
        self._holder = "" if ours else head.holder.rpartition(".")[0]
        self._term = head.term
        self._answered_at = now

    def busy(self, worker: str, now: int) -> None:
        """Record a watchdog's report that its worker is alive, but has a blocked event loop."""
        if worker == self._holder:
            self._busy_at = now

    def take(self) -> LeaderLapsed | None:
        """Return and clear the event for the new leader's state machine, if the old leader was found dead."""
        lapsed = self._lapsed
        self._lapsed = None
        return lapsed
