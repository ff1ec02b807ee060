"""Tells a leader that has ended from a database that was away (`coordinator.election`). Pure.

Both let the lease run out. After an outage all workers need time to come back. But if the database has answered all along, the
leader's worker has been silent for a whole lease already, and the others find the next leader at once.
A leader that is only busy may share an overloaded machine with them. Then takeovers would add to the load, so all get their time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.leader.events import LeaderLapsed
from protocol.limits import LEAD_BEAT_NS

if TYPE_CHECKING:
    from coordinator.election import Head


class Vigil:
    """What one follower has seen of the leader."""

    def __init__(self) -> None:
        self._holder = ""
        self._term = self._answered_at = self._answers_since = 0
        self._busy_at: int | None = None
        self._lapsed: LeaderLapsed | None = None

    def saw(self, head: Head, now: int, waited_ns: int, *, ours: bool, failed: bool) -> None:
        """A round with the database has ended.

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
            # The first round may end a little after the look from which the lease is counted.
            watched = ours and self._holder and now - self._answers_since >= waited_ns - LEAD_BEAT_NS
            # An older report of the watchdog may be from before the leader's end.
            is_busy = self._busy_at is not None and now - self._busy_at < waited_ns * 3 // 5
            self._lapsed = LeaderLapsed(silent=self._holder) if watched and not is_busy else None
        self._holder, self._term, self._answered_at = "" if ours else head.holder.rpartition(".")[0], head.term, now

    def busy(self, worker: str, now: int) -> None:
        """A watchdog says that its worker's process runs, and is held."""
        if worker == self._holder:
            self._busy_at = now

    def take(self) -> LeaderLapsed | None:
        """What this coordinator's machine is to learn, once it leads."""
        lapsed, self._lapsed = self._lapsed, None
        return lapsed
