"""Planted bugs in the log and the effect ledger in PostgreSQL, and in going on from a lost host's log. The workload `fleet` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from coordinator.leader.stand_ins import StandIns
from coordinator.ledger import registration
from coordinator.ledger.records import ParticipantRecord
from coordinator.vigil import Vigil
from participant.runtime.execution.turn_log import unbegun
from participant.runtime.persistence.ledgers.postgres_ledger import PostgresEffects
from participant.runtime.persistence.postgres.database import Database
from protocol.errors import FencedError
from simulations.options import Fault
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

# ruff: noqa: ANN401 - patches take and touch what the patched functions do

BREAKS: Final = (Fault(kind="database-unheard", at_ns=SECOND, for_ns=3 * SECOND, rate=200),)
CUT_OFF: Final = (Fault(kind="cut-off", at_ns=SECOND, for_ns=4 * SECOND, who="p1"),)
RESTORES: Final = tuple(Fault(kind="restore-in-step", at_ns=at * SECOND, for_ns=600 * MS) for at in (1, 3))


def not_awaited(patcher: Patcher) -> None:
    """A rollback gives a lost member up while its stand-in starts."""
    patcher.method(StandIns, "expected", lambda _: lambda self, participant: False)


def never_ordered(patcher: Patcher) -> None:
    """Nobody reads the log of a lost host."""
    patcher.method(ParticipantRecord, "log_waits", lambda _: property(lambda self: False))


def log_not_begun(patcher: Patcher) -> None:
    """A stand-in is not told with what a new member has begun."""
    patcher.method(StandIns, "_as_new", lambda _: lambda self, record: None)


def log_begun_twice(patcher: Patcher) -> None:
    """A stand-in writes a first base over the one that is there."""
    patcher.method(unbegun, "lacks_base", lambda _: lambda *_: True)


def outage_unseen(patcher: Patcher) -> None:
    """A follower takes a round that has failed for an answer of the database."""
    patcher.method(Vigil, "saw", lambda saw: lambda *given, ours, failed: saw(*given, ours=ours, failed=False))


def writer_unchecked(patcher: Patcher) -> None:
    """A host that was replaced takes a refused commit for made."""

    def make(commit: Any) -> Any:
        def unchecked(*arguments: Any) -> Any:
            try:
                return commit(*arguments)
            except FencedError:
                return [(None,)]

        return unchecked

    patcher.method(Database, "_commit", make)
    patcher.method(Database, "check", lambda _: lambda self: None)


def broken_commit_believed(patcher: Patcher) -> None:
    """A commit whose connection has broken is not sent again."""

    def make(attempt: Any) -> Any:
        def believing(self: Database, statement: str, values: dict[str, object]) -> Any:
            was_open = self._connection.is_open
            try:
                return attempt(self, statement, values)
            except self._connection.error:
                if not (was_open and "commits" in values):
                    raise
                return [(None,)]

        return believing

    patcher.method(Database, "_attempt", make)


def other_row_ignored(patcher: Patcher) -> None:
    """A claim counts although the server has answered with the row of an earlier one."""

    def make(change: Any) -> Any:
        async def deaf(*arguments: Any) -> Any:
            outcome = await change(*arguments)
            return [] if outcome[:1] == ["other"] else outcome

        return deaf

    patcher.method(PostgresEffects, "_change", make)


def fence_raised_early(patcher: Patcher) -> None:
    """The first host that gets its restore order raises the fence of steps."""
    patcher.method(PostgresEffects, "follow", lambda _: lambda self, has_begun: None)


def arrival_forgotten(patcher: Patcher) -> None:
    """A process cannot go on if agents were placed on it that its log lacks."""

    def make(has: Any) -> Any:
        return lambda known, resumption: resumption.resumed == known.resumed and has(known, resumption)

    patcher.method(registration, "_has_its_agents", make)
