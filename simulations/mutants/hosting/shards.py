"""Mutants of on-demand agents and the shards in which they move. The `customers` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from simulations.mutants import setups
from simulations.mutants.registry import mutant
from simulations.world.event_queue import MS, SECOND

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


@mutant("shard-works-on", caught_by="I40 I50", **setups.SHARDS)
def works_on(patcher: Patcher) -> None:
    """Agents of released shards keep running."""
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler

    patcher.method(TurnScheduler, "hold", lambda _: lambda _self, _shards: None)


@mutant("shard-not-drained", caught_by="I40 I50", **setups.SHARDS)
def not_drained(patcher: Patcher) -> None:
    """Shards leave while messages still reach them."""
    from coordinator.ledger.handovers import Handovers

    def make(go_on: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, record: Any, epoch: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            record.drained = True
            go_on(self, record, epoch)

        return mutated

    patcher.method(Handovers, "_advance_release", make)


@mutant(
    "shard-sent-by-both",
    caught_by="I1 I50 I6",
    **setups.SHARDS,
    # After the rollback, some shards need p2's effect ledger, so messages to them wait while p2 is away.
    # Meanwhile p3 returns, and takes over their senders.
    faults=(
        *setups.repeated("deploy", (1000,), for_ms=4500, who="p3"),
        *setups.repeated("restore", (2300,)),
        *setups.repeated("deploy", (2420,), for_ms=5000, who="p2"),
    ),
    world={**setups.PAIR, "nodes": 3, "tick_ns": 250 * MS, "interval_ns": SECOND, "faults_ns": 7 * SECOND},
)
def sent_by_both(patcher: Patcher) -> None:
    """Both hosts send the waiting messages of a shard."""
    from participant.machine.router import Router

    patcher.method(Router, "_drop_sent_by", lambda _: lambda _self, _gone: None)


@mutant("shard-unlogged", caught_by="I17 I31", **setups.SHARDS, turns=True)
def unlogged(patcher: Patcher) -> None:
    """The turn log does not record shard changes."""
    from participant.runtime.execution.turn_log.log import TurnLog

    patcher.method(TurnLog, "shards_changed", lambda _: lambda _self, _effect: None)


@mutant("shard-never-released", caught_by="I50", **setups.SHARDS, world=setups.SLOW)
def never_released(patcher: Patcher) -> None:
    """A host that joins gets no shards."""
    from participant.runtime.cluster.hosting.release import ShardRelease

    patcher.method(ShardRelease, "entered", lambda _: lambda _self, _effect: None)


@mutant("uneven-shares", caught_by="I50", **setups.SHARDS, world=setups.SLOW)
def uneven(patcher: Patcher) -> None:
    """The last host gets too few shards.

    Each host may keep two shards more than its share, which the last host then lacks.
    """
    from protocol.shards import EvenShares

    patcher.method(EvenShares, "share", lambda share: lambda self, host, kind: share(self, host, kind) + 2)


@mutant(
    "begins-without-doubt",
    caught_by="I29",
    **setups.SHARDS,
    elsewhere=True,
    # The lost host has created agents since the last epoch.
    faults=setups.repeated("gone", (2800,), for_ms=5000, who="p2"),
    world={
        **setups.PAIR,
        "interval_ns": 3 * SECOND,
        "takeover_ns": 100 * MS,
        "lease_ns": 1500 * MS,
        "faults_ns": 6 * SECOND,
    },
)
def begins_without_doubt(patcher: Patcher) -> None:
    """An agent that is recreated with another effect ledger repeats its steps."""
    from participant.agents.persistence.shard_notes import ShardNotes

    patcher.method(ShardNotes, "ledgers", lambda _: lambda _self, _agent: [])


@mutant(
    "begins-without-undone",
    caught_by="I29",
    **setups.SHARDS,
    # The rollback returns to an epoch from before most agents existed.
    faults=setups.repeated("restore", (2500, 3800)),
    world={**setups.PAIR, "interval_ns": 2 * SECOND},
)
def begins_without_undone(patcher: Patcher) -> None:
    """An agent that is recreated after a rollback ignores the steps of its undone turns."""
    from participant.runtime.execution.steps.token_lookup import TokenLookup

    patcher.method(TokenLookup, "add_host", lambda _: lambda _self, _host: None)


@mutant("cordon-ignored", caught_by="I50", blind=False, workload="skew")
def cordon_ignored(patcher: Patcher) -> None:
    """A drained host keeps its shards.

    The members do not learn that a host is drained.
    """
    _omit_from_topology(patcher, "cordoned")


@mutant("reservation-ignored", caught_by="I50", blind=False, workload="skew")
def reservation_ignored(patcher: Patcher) -> None:
    """A rebalancing moves nothing.

    The members do not learn which shards a rebalancing moves.
    """
    _omit_from_topology(patcher, "reserved")


def _omit_from_topology(patcher: Patcher, field: str) -> None:
    from msgspec import UNSET
    from msgspec.structs import replace

    from coordinator.ledger.records import ParticipantRecord

    patcher.method(ParticipantRecord, "member", lambda member: lambda self: replace(member(self), **{field: UNSET}))
