"""What the running incarnation comes from: epochs and rollbacks, back to the start as far as they are remembered.

A rollback begins an incarnation from an epoch. That epoch was taken in an earlier incarnation, which itself began from an
epoch. This chain is the lineage. Epochs and rollbacks that are not on it were given up.

Everything here reads the ledger's records and changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.restore.ancestry import Ancestry, Named
from protocol.restore.former_hosts import elsewhere

if TYPE_CHECKING:
    from collections.abc import Iterable

    from coordinator.ledger.commands import RollbackCommand
    from coordinator.ledger.records import LedgerState, RollbackRecord


class Lineage:
    """The lineage of the incarnation that runs."""

    def __init__(self, state: LedgerState) -> None:
        self._state = state
        self._ancestry: Ancestry | None = None
        """Kept for the incarnation that it names; None: nobody has asked for it yet."""

    @property
    def recovery_epoch(self) -> int:
        """The epoch that a rollback goes to now: the newest that was committed in this incarnation, or its own beginning.

        It need not be the newest of all: an operator may have gone back further, and given up what came after.
        """
        record = self._state.epochs.get(self._state.committed)
        if record is not None and record.incarnation == self._state.incarnation:
            return record.epoch
        return self._state.base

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
            named=self._beginnings(),
            identity=self._state.identity,
            replies_unknown=self._state.leap is None and self._state.base < self._state.replies_unknown_before,
            left_out=self._state.left_out,
            last_restore=max(restores, default=0),
        )

    def _beginnings(self) -> tuple[Named, ...]:
        records = self._state.rollbacks.values()
        if not any(record.renames for record in records):
            return ()
        found = []
        for record in records:
            base = self._state.epochs.get(record.epoch)
            if base is not None or not record.epoch:
                found.append(Named(record.incarnation, 0 if base is None else base.incarnation, record.renames))
        return tuple(found)

    def elsewhere(self, participant: str) -> dict[str, tuple[str, ...]]:
        """Agents of a participant -> other hosts where they have run since this incarnation's epoch (`protocol.restore.former_hosts`)."""
        record = self._state.participants.get(participant)
        if record is None or not (self._state.stays or self._state.moved):
            return {}
        base = self._state.epochs.get(self._state.base)
        found = elsewhere(self._state.stays, record.agents, participant, 0 if base is None else base.incarnation)
        # Each deploy may bring new hosts, so their names are not kept.
        moved = tuple(agent for agent in record.agents if self._state.moved.get(agent, -1) >= self._state.base)
        return {"": moved, **found} if moved else found

    def descends_from(self, epoch: int) -> bool:
        """Whether what runs now comes from this epoch: no rollback has given it up by going back further.

        Rollbacks that are forgotten count as none.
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
        found: list[RollbackRecord] = []
        incarnation = self._state.incarnation
        while incarnation > target.incarnation:
            record = self._state.rollbacks.get(incarnation)
            base = None if record is None else self._state.epochs.get(record.epoch)
            if record is None or base is None or base.incarnation < target.incarnation:
                return []
            found.insert(0, record)
            incarnation = base.incarnation
        return found

    def _all_rollbacks(self) -> list[RollbackRecord]:
        found: list[RollbackRecord] = []
        incarnation = self._state.incarnation
        while (record := self._state.rollbacks.get(incarnation)) is not None:
            found.insert(0, record)
            base = self._state.epochs.get(record.epoch)
            if base is None:
                break
            incarnation = base.incarnation
        return found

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
            here = {*names.values()}
            for agent, name in names.items():
                names[agent] = renames.get(name, name)
            for old, new in renames.items():
                if old not in here:
                    names.setdefault(old, new)  # this agent has begun since the epoch
        return {agent: name for agent, name in names.items() if agent != name}

    def given_up_since(self, epoch: int) -> frozenset[str]:
        """Agents that rollbacks since an epoch have given up, by the names that they would have now."""
        found: set[str] = set()
        for record in self.rollbacks_since(epoch):
            renames = dict(record.renames)
            found = {renames.get(agent, agent) for agent in found} | {*record.dropped}
        return frozenset(found)

    def names_ever_over(self) -> frozenset[str]:
        """Names of agents that a rollback of the lineage gave up or changed, as far as is remembered."""
        return frozenset(name for record in self._all_rollbacks() for name in names_over(record))


def names_over(record: RollbackRecord | RollbackCommand) -> frozenset[str]:
    """Names that no agent has after a rollback, but that other agents may know."""
    renames = dict(record.renames)
    return frozenset((*record.dropped, *(renames.keys() - renames.values())))
