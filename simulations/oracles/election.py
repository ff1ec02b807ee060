"""I80 and I81: where the ledger is in a database, one coordinator leads at a time, and replicas have only what is committed.

This judge sits at the server. It sees each write that counts, and who has sent it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from protocol.limits import LEDGER_ROWS_AT_ONCE_MAX
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.coordinator import CoordinatorLife
    from simulations.cluster.one_url import RowLog

LONELY_NS: Final = 30 * SECOND
"""A leader that is cut off from two other workers has given way after so long."""
_WAKING_NS: Final = 10 * MS


class ElectionOracle:
    """Its methods raise `Violation`. `apart` is the run's number of entries between two dumps."""

    def __init__(self, log: RowLog, apart: int) -> None:
        self._log = log
        self._rows_max = 2 * (apart + LEDGER_ROWS_AT_ONCE_MAX)
        self._reached_at = 0
        self.dumps: dict[str, int] = {}
        """A dump -> the number of entries that were committed before it."""

    def written(self, by: CoordinatorLife, before: dict[str, Any], values: dict[str, Any]) -> None:
        """A write has counted. The log does not have its entries yet."""
        log, term = self._log, values["term"]
        if term < before["term"] or (term == before["term"] and by is not log.leader):
            raise Violation("I80", f"{by.name} writes in term {term}; {before['holder']} has term {before['term']}")
        for other in log.lives.values():
            if other is not by and other.alive and other.asleep is None and other.machine.leading:
                # One that has just woken gets the moment that its timers need.
                other.later(_WAKING_NS, self._has_stopped, other, other.leads_in, term)
        if by.place not in by.cluster.fleet.cut_off or len(by.cluster.participants) - len(by.cluster.absent) < 3:
            self._reached_at = by.world.now
        elif by.world.now - self._reached_at > LONELY_NS:
            raise LivenessViolation("I80", f"{by.name} keeps the lease, and no other worker reaches it")
        if values["old_last"] != len(log.entries):
            raise Violation("I81", f"{by.name} writes after entry {values['old_last']} of {len(log.entries)}")
        if values["dump"] is not None:
            self.dumps[values["dump"]] = len(log.entries)
        if len(log.tables.commands) > self._rows_max:
            raise Violation("I81", f"the database keeps {len(log.tables.commands)} entries of the ledger")

    @staticmethod
    def _has_stopped(life: CoordinatorLife, own: int | None, term: int) -> None:
        if life.machine.leading and life.leads_in == own:
            raise Violation("I80", f"{life.name} still leads in term {own}, and term {term} has begun")

    def applies(self, life: CoordinatorLife, entry: str) -> None:
        """A replica has applied its next entry."""
        if self._log.entries[life.applied : life.applied + 1] != [entry]:
            raise Violation("I81", f"{life.name} applies as entry {life.applied + 1} what is not committed as that")
