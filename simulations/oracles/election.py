"""Checks leader election when the coordinators' ledger is in a database.

Only one coordinator leads at a time (invariant I80), and replicas apply only committed entries (I81). The oracle runs
in the simulated database server, where it sees each successful write and its sender.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from protocol.limits import LEDGER_ROWS_AT_ONCE_MAX, SILENCE_NS
from simulations.world.event_queue import MS, SECOND
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.cluster.database_mode import RowLog

STEP_DOWN_NS: Final = SILENCE_NS + 20 * SECOND
"""The documented time within which a leader must step down when it is partitioned from at least two other workers."""
_WAKING_NS: Final = 10 * MS


class ElectionOracle:
    """Checks ledger writes and raises `Violation`. `apart` is the number of entries between two ledger snapshots."""

    def __init__(self, log: RowLog, apart: int) -> None:
        self._log = log
        self._rows_max = 2 * (apart + LEDGER_ROWS_AT_ONCE_MAX)
        self._reached_at = 0
        self.dumps: dict[str, int] = {}
        """Ledger snapshot -> number of entries committed before it."""

    def written(self, writer: CoordinatorProcess, before: dict[str, Any], values: dict[str, Any]) -> None:
        """Check a successful write, before its entries are appended to the log."""
        log = self._log
        term = values["term"]
        if term < before["term"] or (term == before["term"] and writer is not log.leader):
            raise Violation("I80", f"{writer.name} writes in term {term}; {before['holder']} has term {before['term']}")
        for other in log.processes.values():
            if other is not writer and other.alive and other.asleep is None and other.machine.leading:
                # A former leader that has just been unfrozen needs a moment for its timers to fire.
                other.later(_WAKING_NS, self._has_stopped, other, other.leads_in, term)
        if (
            writer.place not in writer.cluster.fleet.partitioned
            or len(writer.cluster.participants) - len(writer.cluster.absent) < 3
        ):
            self._reached_at = writer.world.now
        elif writer.world.now - self._reached_at > STEP_DOWN_NS:
            raise LivenessViolation("I80", f"{writer.name} keeps the lease, and no other worker reaches it")
        if values["old_last"] != len(log.entries):
            raise Violation("I81", f"{writer.name} writes after entry {values['old_last']} of {len(log.entries)}")
        if values["dump"] is not None:
            self.dumps[values["dump"]] = len(log.entries)
        if len(log.tables.commands) > self._rows_max:
            raise Violation("I81", f"the database keeps {len(log.tables.commands)} entries of the ledger")

    @staticmethod
    def _has_stopped(process: CoordinatorProcess, own_term: int | None, term: int) -> None:
        if process.machine.leading and process.leads_in == own_term:
            raise Violation("I80", f"{process.name} still leads in term {own_term}, and term {term} has begun")

    def applies(self, process: CoordinatorProcess, entry: str) -> None:
        """Check that the entry that a replica applied is the next committed one."""
        if self._log.entries[process.applied : process.applied + 1] != [entry]:
            raise Violation("I81", f"{process.name} applied an uncommitted entry at index {process.applied + 1}")
