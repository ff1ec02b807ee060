"""Mutants of the election and the commits of a ledger in a database. The workload `one-url` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.election import Election, PollResult
from coordinator.runtime.database.group import RowGroup
from coordinator.runtime.database.rows import LedgerRows
from participant.runtime.network.connection.in_database import LeaderUpdates
from protocol.limits import LEAD_NS
from simulations.world.storage.ledger_tables import LedgerTables

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

# ruff: noqa: ANN401 - patches take and touch what the patched functions do


def lease_unchecked(patcher: Patcher) -> None:
    """The database accepts a write from a replaced leader."""
    patcher.method(LedgerTables, "allows", lambda _: lambda self, values: self.head["last"] == values["old_last"])


def beat_unchecked(patcher: Patcher) -> None:
    """A retried ledger write is applied twice."""
    patcher.method(LedgerTables, "allows", lambda _: lambda self, values: self.head["term"] == values["old_term"])


def refusal_believed(patcher: Patcher) -> None:
    """A write that the database has refused counts as confirmed."""
    patcher.method(LedgerRows, "write", lambda send: lambda self, write: send(self, write) or True)


def never_lapses(patcher: Patcher) -> None:
    """A leader whose database statement hangs never steps down."""

    def make(send: Any) -> Any:
        async def without_timer(self: RowGroup, write: Any) -> Any:
            self._stop_timer()
            return await send(self, write)

        return without_timer

    patcher.method(RowGroup, "_write", make)


def taken_early(patcher: Patcher) -> None:
    """A follower waits for half of the lease."""
    patcher.method(
        Election,
        "polled",
        lambda look: lambda self, found, asked_at, now: look(self, found, asked_at, now - LEAD_NS // 2),
    )


def gap_ignored(patcher: Patcher) -> None:
    """A lagging follower skips compacted entries without loading the ledger snapshot."""
    patcher.method(PollResult, "continues", lambda _: lambda self, last, chain: True)


def rows_kept(patcher: Patcher) -> None:
    """A ledger snapshot does not compact old entries."""
    patcher.method(LedgerRows, "write", lambda send: lambda self, write: send(self, write._replace(forget=0)))


def stays_with_leader(patcher: Patcher) -> None:
    """A worker never switches to a new leader."""
    patcher.method(LeaderUpdates, "tell", lambda tell: lambda self, status: self.last.leader or tell(self, status))


def never_stands_back(patcher: Patcher) -> None:
    """A leader that no other worker reaches keeps the lease."""
    patcher.method(Election, "count_others", lambda _: lambda self, now, **evidence: None)
