"""Tells a leader that has ended from a database that was away (`coordinator.election`). Pure.

Both let the lease run out. After an outage all workers need time to come back. But if the database has answered all along, the
leader's worker has been silent for a whole lease already, and the others find the next leader at once.
A leader that is only busy may share an overloaded machine with them. Then takeovers would add to the load, so all get their time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from coordinator.leader.events import LeaderLapsed
from protocol.limits import LEAD_BEAT_NS, LEAD_NS

if TYPE_CHECKING:
    from coordinator.election import Head

_GAP_NS: Final = 2 * LEAD_BEAT_NS
"""A longer time between two rounds means that the database has hung."""
_BUSY_NS: Final = LEAD_NS * 3 // 5
"""A watchdog speaks more often than this. An older word may be from before the leader's end."""


class Vigil:
    """What one follower has seen of the leader."""

    def __init__(self) -> None:
        self._holder = ""
        self._term = self._answered_at = self._answers_since = self._busy_until = 0
        self._lapsed: LeaderLapsed | None = None

    def saw(self, head: Head, now: int, *, ours: bool, failed: bool) -> None:
        """A round with the database has ended. `ours`: the lease in `head` is this coordinator's."""
        if failed or now - self._answered_at > _GAP_NS:
            self._answers_since = now
        if head.term != self._term:
            # The first round may end a little after the look from which the lease is counted.
            watched = ours and self._holder and now - self._answers_since >= LEAD_NS - LEAD_BEAT_NS
            self._lapsed = LeaderLapsed(silent=self._holder) if watched and now >= self._busy_until else None
        self._holder, self._term, self._answered_at = "" if ours else head.holder.rpartition(".")[0], head.term, now

    def busy(self, worker: str, now: int) -> None:
        """A watchdog says that its worker's process runs, and is held."""
        if worker == self._holder:
            self._busy_until = now + _BUSY_NS

    def take(self) -> LeaderLapsed | None:
        """What this coordinator's machine is to learn, once it leads."""
        lapsed, self._lapsed = self._lapsed, None
        return lapsed
