"""Mutants of on-demand agents and the shards in which they move. The `customers` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher


def works_on(patcher: Patcher) -> None:
    """Agents of released shards keep running."""
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler

    patcher.method(TurnScheduler, "hold", lambda _: lambda _self, _shards: None)


def not_drained(patcher: Patcher) -> None:
    """Shards leave with the first epoch, while messages still reach them."""
    from coordinator.ledger.handovers import Handovers

    def make(go_on: Any) -> Any:  # noqa: ANN401 - the patched method
        def mutated(self: Any, record: Any, epoch: Any) -> None:  # noqa: ANN401 - mirrors the patched method
            record.drained = True
            go_on(self, record, epoch)

        return mutated

    patcher.method(Handovers, "_advance_release", make)


def sent_by_both(patcher: Patcher) -> None:
    """The former host keeps the waiting messages of agents that have left."""
    from participant.machine.router import Router

    patcher.method(Router, "_drop_sent_by", lambda _: lambda _self, _gone: None)


def unlogged(patcher: Patcher) -> None:
    """The turn log does not record shard changes."""
    from participant.runtime.execution.turn_log.log import TurnLog

    patcher.method(TurnLog, "shards_changed", lambda _: lambda _self, _effect: None)


def never_released(patcher: Patcher) -> None:
    """A host that joins gets no shards."""
    from participant.runtime.cluster.hosting.release import ShardRelease

    patcher.method(ShardRelease, "entered", lambda _: lambda _self, _effect: None)


def uneven(patcher: Patcher) -> None:
    """Each host may keep two shards more than its share, which the last host then lacks."""
    from protocol.shards import EvenShares

    patcher.method(EvenShares, "share", lambda share: lambda self, host, kind: share(self, host, kind) + 2)


def begins_without_doubt(patcher: Patcher) -> None:
    """An agent that is recreated with another effect ledger repeats its steps."""
    from participant.agents.persistence.shard_notes import ShardNotes

    patcher.method(ShardNotes, "ledgers", lambda _: lambda _self, _agent: [])


def begins_without_undone(patcher: Patcher) -> None:
    """An agent that is recreated after a rollback ignores the steps of its undone turns."""
    from participant.runtime.execution.steps.token_lookup import TokenLookup

    patcher.method(TokenLookup, "add_host", lambda _: lambda _self, _host: None)


def cordon_ignored(patcher: Patcher) -> None:
    """The members do not learn that a host is drained."""
    _omit_from_topology(patcher, "cordoned")


def reservation_ignored(patcher: Patcher) -> None:
    """The members do not learn which shards a rebalancing moves."""
    _omit_from_topology(patcher, "reserved")


def _omit_from_topology(patcher: Patcher, field: str) -> None:
    from msgspec import UNSET
    from msgspec.structs import replace

    from coordinator.ledger.records import ParticipantRecord

    patcher.method(ParticipantRecord, "member", lambda member: lambda self: replace(member(self), **{field: UNSET}))
