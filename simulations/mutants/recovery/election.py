"""Mutants of the election and the commits of a ledger in a database. The workload `one-url` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from coordinator.election import Election, PollResult
from coordinator.runtime.database.group import RowGroup
from coordinator.runtime.database.rows import LedgerRows
from participant.runtime.network.connection.in_database import LeaderUpdates
from protocol.limits import LEAD_NS
from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.options import LEADER, Fault
from simulations.oracles.election import STEP_DOWN_NS
from simulations.world.event_queue import MS, SECOND
from simulations.world.storage.ledger_tables import LedgerTables

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

# ruff: noqa: ANN401 - patches take and touch what the patched functions do


@mutant("row-lease-unchecked", caught_by="I80", **setups.ONE_URL)
def lease_unchecked(patcher: Patcher) -> None:
    """The database accepts a write from a replaced leader."""
    patcher.method(LedgerTables, "allows", lambda _: lambda self, values: self.head["last"] == values["old_last"])


@mutant("row-beat-unchecked", caught_by="I81", **setups.ONE_URL)
def beat_unchecked(patcher: Patcher) -> None:
    """A retried ledger write is applied twice."""
    patcher.method(LedgerTables, "allows", lambda _: lambda self, values: self.head["term"] == values["old_term"])


@mutant(
    "row-refusal-believed",
    caught_by="I80 I81",
    **setups.ONE_URL,
    # The leader freezes with a write pending, and resumes after its successor is elected.
    faults=setups.repeated("pause-coordinator", (1000,), for_ms=4000, point="seal.before_propose"),
    world={"workload": "ring", "faults_ns": 7 * SECOND},
)
def refusal_believed(patcher: Patcher) -> None:
    """A write of the ledger that was refused counts as confirmed."""
    patcher.method(LedgerRows, "write", lambda send: lambda self, write: send(self, write) or True)


@mutant("row-never-lapses", caught_by="I80", **setups.ONE_URL)
def never_lapses(patcher: Patcher) -> None:
    """A leader whose database statement hangs never steps down."""

    def make(send: Any) -> Any:
        async def without_timer(self: RowGroup, write: Any) -> Any:
            self._stop_timer()
            return await send(self, write)

        return without_timer

    patcher.method(RowGroup, "_write", make)


@mutant("row-taken-early", caught_by="I80", **setups.ONE_URL)
def taken_early(patcher: Patcher) -> None:
    """A follower waits for half of the leader's lease."""
    patcher.method(
        Election,
        "polled",
        lambda look: lambda self, found, asked_at, now: look(self, found, asked_at, now - LEAD_NS // 2),
    )


@mutant("row-gap-ignored", caught_by="I81", **setups.ONE_URL)
def gap_ignored(patcher: Patcher) -> None:
    """A lagging follower skips compacted entries without loading the ledger snapshot."""
    patcher.method(PollResult, "continues", lambda _: lambda self, last, chain: True)


@mutant(
    "rows-kept",
    caught_by="I81",
    **setups.ONE_URL,
    # Frequent epochs fill the ledger.
    faults=(),
    world={"workload": "ring", "interval_ns": 50 * MS, "pause_ns": 0, "store_ns": MS, "policy": "periodic"},
)
def rows_kept(patcher: Patcher) -> None:
    """A ledger snapshot does not compact old entries."""
    patcher.method(LedgerRows, "write", lambda send: lambda self, write: send(self, write._replace(forget=0)))


@mutant("stays-with-leader", caught_by="L3", **setups.ONE_URL)
def stays_with_leader(patcher: Patcher) -> None:
    """A worker never switches to a new leader."""
    patcher.method(LeaderUpdates, "tell", lambda tell: lambda self, status: self.last.leader or tell(self, status))


@mutant(
    "never-stands-back",
    caught_by="I80",
    **setups.ONE_URL,
    faults=(Fault(kind="cut-off", at_ns=SECOND, for_ns=STEP_DOWN_NS + 2 * SECOND, who=LEADER),),
    world={
        "workload": "ring",
        "nodes": 3,
        "spares": 0,
        "coordinators": 3,
        "tick_ns": 5 * SECOND,
        "interval_ns": 5 * SECOND,
        "faults_ns": STEP_DOWN_NS + 2 * SECOND,
    },
)
def never_stands_back(patcher: Patcher) -> None:
    """A leader that no other worker reaches keeps the lease."""
    patcher.method(Election, "count_others", lambda _: lambda self, now, **evidence: None)
