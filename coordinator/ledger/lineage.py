"""Traces the history from which the current incarnation (generation of the cluster) descends.

A rollback starts an incarnation from an epoch. That epoch was taken in an earlier incarnation, which itself started
from an epoch. This chain is the lineage. Epochs and rollbacks outside it were discarded.

Everything here reads the ledger's records and changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.records import COMMITTED, LedgerState, RollbackRecord
from protocol.history.records import NewestEpoch
from protocol.limits import UNDONE_CALLS_ALERT_NS
from protocol.restore.ancestry import Ancestry, Named, RecentRollback
from protocol.restore.former_hosts import elsewhere

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger.commands import RollbackCommand


class Lineage:
    """The lineage of the incarnation that runs."""

    def __init__(self, state: LedgerState) -> None:
        self._state = state
        self._ancestry: Ancestry | None = None
        """Cached for the incarnation that it names."""

    @property
    def recovery_epoch(self) -> int:
        """The default rollback target: this incarnation's newest committed epoch, or else the one it started from.

        It need not be the newest overall, since an operator may have restored an older epoch.
        """
        record = self._state.epochs.get(self._state.committed)
        if record is not None and record.incarnation == self._state.incarnation:
            return record.epoch
        return self._state.base

    @property
    def durable_until(self) -> NewestEpoch | None:
        """The epoch after which a crash undoes all turns, or None if turn logs keep them."""
        state = self._state
        if state.policy_in_force.durability == "turn":
            return None
        record = state.epochs.get(self.recovery_epoch)
        return NewestEpoch(state.incarnation, self.recovery_epoch, 0 if record is None else record.started_at)

    @property
    def ancestry(self) -> Ancestry:
        """The lineage in the form that participants get."""
        if self._ancestry is None or self._ancestry.incarnation != self._state.incarnation:
            self._ancestry = self._find_ancestry()
        return self._ancestry

    def _find_ancestry(self) -> Ancestry:
        through: list[tuple[int, int]] = []
        known_from = self._state.incarnation
        while (record := self._state.rollbacks.get(known_from)) is not None:
            if not record.epoch:
                known_from = 1
                break
            base = self._state.epochs.get(record.epoch)
            if base is None:
                break
            through.append((base.incarnation, base.epoch))
            known_from = base.incarnation
        restores = (record.incarnation for record in self._state.rollbacks.values() if not record.automatic)
        return Ancestry(
            incarnation=self._state.incarnation,
            through=tuple(through),
            known_from=known_from,
            named=self._renames_by_incarnation(),
            identity=self._state.identity,
            replies_unknown=self._are_replies_unknown(),
            left_out=self._state.left_out,
            last_restore=max(restores, default=0),
            recent_rollbacks=self._recent_rollbacks(),
        )

    def _recent_rollbacks(self) -> tuple[RecentRollback, ...]:
        records = self._state.rollbacks.values()
        newest = max((record.started_at for record in records), default=0)
        return tuple(
            RecentRollback(record.incarnation, record.epoch, record.started_at)
            for record in records
            if record.started_at > newest - UNDONE_CALLS_ALERT_NS
        )

    def _are_replies_unknown(self) -> bool:
        """Whether the rollback that began this incarnation may have undone replies that nobody tracks."""
        state = self._state
        if state.leap is not None:
            return False
        # An answered call is tracked only until an epoch with its turn commits.
        discards_epochs = any(
            record.state == COMMITTED and record.epoch > state.base and record.incarnation < state.incarnation
            for record in state.epochs.values()
        )
        return discards_epochs or state.base < state.replies_unknown_before

    def _renames_by_incarnation(self) -> tuple[Named, ...]:
        records = self._state.rollbacks.values()
        if not any(record.renames for record in records):
            return ()
        incarnations = []
        for record in records:
            base = self._state.epochs.get(record.epoch)
            if base is not None or not record.epoch:
                incarnations.append(Named(record.incarnation, 0 if base is None else base.incarnation, record.renames))
        return tuple(incarnations)

    def renamed_since(self, incarnation: int, agents: Iterable[str]) -> dict[str, str]:
        """Map those agents of another incarnation whose names differ now to their present names."""
        ancestry = Ancestry(incarnation=self._state.incarnation, named=self._renames_by_incarnation())
        if not ancestry.named:
            return {}
        return {agent: name for agent in agents if (name := ancestry.current_name(agent, incarnation)) != agent}

    def elsewhere(self, participant: str) -> dict[str, tuple[str, ...]]:
        """Map former hosts to the participant's agents that have run there since this incarnation's base epoch.

        The key "" stands for hosts whose names were not kept. See `protocol.restore.former_hosts`.
        """
        record = self._state.participants.get(participant)
        if record is None or not (self._state.stays or self._state.moved):
            return {}
        base = self._state.epochs.get(self._state.base)
        by_host = elsewhere(self._state.stays, record.agents, participant, 0 if base is None else base.incarnation)
        # Each deploy may bring new hosts, so their names are not kept.
        moved = tuple(agent for agent in record.agents if self._state.moved.get(agent, -1) >= self._state.base)
        return {"": moved, **by_host} if moved else by_host

    def descends_from(self, epoch: int) -> bool:
        """Whether the current state descends from this epoch, meaning that no rollback has gone back past it.

        Rollbacks that the ledger no longer lists are ignored.
        """
        record = self._state.epochs.get(epoch)
        return record is not None and all(
            epoch <= rollback.epoch
            for rollback in self._state.rollbacks.values()
            if rollback.incarnation > record.incarnation
        )

    def rollbacks_since(self, epoch: int) -> list[RollbackRecord]:
        """The rollbacks between an epoch and the running incarnation, oldest first.

        Empty if there were none, or if the incarnation does not come from this epoch.

        Args:
            epoch: 0: the start, as far as is remembered.
        """
        target = self._state.epochs.get(epoch)
        if target is None:
            return [] if epoch else self._all_rollbacks()
        rollbacks: list[RollbackRecord] = []
        incarnation = self._state.incarnation
        while incarnation > target.incarnation:
            record = self._state.rollbacks.get(incarnation)
            base = None if record is None else self._state.epochs.get(record.epoch)
            if record is None or base is None or base.incarnation < target.incarnation:
                return []
            rollbacks.insert(0, record)
            incarnation = base.incarnation
        return rollbacks

    def _all_rollbacks(self) -> list[RollbackRecord]:
        rollbacks: list[RollbackRecord] = []
        incarnation = self._state.incarnation
        while (record := self._state.rollbacks.get(incarnation)) is not None:
            rollbacks.insert(0, record)
            base = self._state.epochs.get(record.epoch)
            if base is None:
                break
            incarnation = base.incarnation
        return rollbacks

    def names_since(self, epoch: int, agents: Iterable[str]) -> dict[str, str]:
        """Agents that were renamed since an epoch: name in the epoch -> name now.

        Agents that have begun since then are listed by their first names.

        Args:
            epoch: 0: the start.
            agents: Agents that the epoch holds.
        """
        names = {agent: agent for agent in agents}
        for record in self.rollbacks_since(epoch):
            renames = dict(record.renames)
            current_names = {*names.values()}
            for agent, name in names.items():
                names[agent] = renames.get(name, name)
            for old, new in renames.items():
                if old not in current_names:
                    names.setdefault(old, new)  # this agent has begun since the epoch
        return {agent: name for agent, name in names.items() if agent != name}

    def given_up_since(self, epoch: int) -> frozenset[str]:
        """Return the agents that rollbacks since an epoch have dropped, by the names they would have now."""
        dropped: set[str] = set()
        for record in self.rollbacks_since(epoch):
            renames = dict(record.renames)
            dropped = {renames.get(agent, agent) for agent in dropped} | {*record.dropped}
        return frozenset(dropped)

    def all_freed_names(self) -> frozenset[str]:
        """Return the agent names that any known rollback of the lineage has dropped or replaced."""
        return frozenset(name for record in self._all_rollbacks() for name in freed_names(record))


def freed_names(record: RollbackRecord | RollbackCommand) -> frozenset[str]:
    """Names that no agent has after a rollback, but that other agents may know."""
    renames = dict(record.renames)
    return frozenset((*record.dropped, *(renames.keys() - renames.values())))
