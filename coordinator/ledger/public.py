"""`coordinator.Ledger`: the public facade, which keeps the released methods and delegates to the components."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from coordinator.ledger import ledger
from coordinator.ledger.records import EpochRecord, ParticipantRecord, RollbackRecord, SavepointRecord
from protocol.members import Member
from protocol.restore.ancestry import Ancestry


class Ledger(ledger.Ledger):
    """One replica of the ledger. Everything but `apply` and `load` is for reading."""

    if not TYPE_CHECKING:  # on instances, the callable component of the same name shadows this method

        def participants(self) -> tuple[ParticipantRecord, ...]:
            """All participants that are remembered, by id."""
            return tuple(record for _, record in sorted(self.state.participants.items()))

    def by_session(self, session: int) -> ParticipantRecord | None:
        """The participant whose newest session this is."""
        return self.participants.by_session(session)

    def host_of(self, agent: str) -> str | None:
        """The live participant that hosts this agent."""
        return self.participants.host_of(agent)

    def wanted_members(self) -> tuple[Member, ...]:
        """Members of the next topology: all who joined and stay, by id."""
        return self.participants.wanted_members()

    def lost_members(self) -> tuple[Member, ...]:
        """Members of the topology that have failed, sorted by id."""
        return self.participants.lost_members()

    @property
    def topology_is_stale(self) -> bool:
        """Joins, leaves or losses wait for the next topology."""
        return self.participants.topology_is_stale

    def epoch(self, number: int) -> EpochRecord | None:
        """The record of an epoch; None: there is none, or it is forgotten."""
        return self.epochs.get(number)

    def open_epochs(self) -> tuple[EpochRecord, ...]:
        """Started and sealed epochs, oldest first."""
        return self.epochs.open()

    def newest_committed(self) -> EpochRecord | None:
        """The newest committed epoch."""
        return self.epochs.newest_committed()

    def savepoint(self, name: str) -> SavepointRecord | None:
        """The savepoint with this name, or None."""
        return self.savepoints.get(name)

    def names_of(self, epoch: int) -> tuple[str, ...]:
        """The names of an epoch, sorted."""
        return self.savepoints.names_of(epoch)

    def kept_epochs(self) -> tuple[int, ...]:
        """Epochs that have a name, sorted."""
        return self.savepoints.epochs()

    @property
    def rollback(self) -> RollbackRecord | None:
        """The rollback that began this incarnation, running or ended; None for the first incarnation."""
        return self.state.rollback

    @property
    def incarnation_begun(self) -> bool:
        """Agents may run in this incarnation."""
        return self.state.incarnation_begun

    def rollbacks_in_a_row(self, at: int) -> int:
        """Automatic rollbacks in the policy's window before this wall clock, ns."""
        return self.rollbacks.in_a_row(at)

    @property
    def recovery_epoch(self) -> int:
        """The epoch that a rollback goes to now."""
        return self.lineage.recovery_epoch

    @property
    def ancestry(self) -> Ancestry:
        """The lineage in the form that participants get."""
        return self.lineage.ancestry

    def elsewhere(self, participant: str) -> dict[str, tuple[str, ...]]:
        """Map former hosts to the participant's agents that have run there since this incarnation's base epoch."""
        return self.lineage.elsewhere(participant)

    def descends_from(self, epoch: int) -> bool:
        """Whether the current state descends from this epoch."""
        return self.lineage.descends_from(epoch)

    def names_since(self, epoch: int, agents: Iterable[str]) -> dict[str, str]:
        """The present names of agents that were renamed since an epoch."""
        return self.lineage.names_since(epoch, agents)

    def given_up_since(self, epoch: int) -> frozenset[str]:
        """Agents that rollbacks since an epoch have given up, by the names that they would have now."""
        return self.lineage.given_up_since(epoch)
