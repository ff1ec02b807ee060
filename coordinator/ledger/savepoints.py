"""Savepoints in the ledger: epochs that have a name and are kept.

* A name refers to one committed epoch until it is unpinned. An epoch may have several names.
* The epoch's record stays in the ledger, however long the history grows, so that a rollback can go to it.
* A rollback changes no name, even those of the epochs that it discards.
* A fork begins without names, because it has only one of the original's epochs.

Pinning an epoch twice under one name is not an error, since the first response may have been lost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from coordinator.ledger.records import LedgerState, SavepointRecord
from coordinator.ledger.results import Result, no, yes
from protocol.limits import SAVEPOINTS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import PinCommand, UnpinCommand
    from coordinator.ledger.epochs import Epochs


class Savepoints:
    """The names of epochs."""

    def __init__(self, state: LedgerState, epochs: Epochs) -> None:
        self._state = state
        self._epochs = epochs
        self._names: dict[int, tuple[str, ...]] = {}
        self._derive()

    def _derive(self) -> None:
        """Rebuild the index of names by epoch."""
        self._names = {}
        for name, record in sorted(self._state.savepoints.items()):
            self._names[record.epoch] = (*self._names.get(record.epoch, ()), name)

    # --- reading ------------------------------------------------------------------------------------------------------

    def get(self, name: str) -> SavepointRecord | None:
        """Return the savepoint with this name, or None."""
        return self._state.savepoints.get(name)

    def names_of(self, epoch: int) -> tuple[str, ...]:
        """The names of an epoch, sorted. An epoch that has one is not removed from the store."""
        return self._names.get(epoch, ())

    def epochs(self) -> tuple[int, ...]:
        """Epochs that have a name, sorted."""
        return tuple(sorted(self._names))

    # --- commands -----------------------------------------------------------------------------------------------------

    def pin(self, command: PinCommand) -> Result:
        """Give a committed epoch a name."""
        state = self._state
        name = command.name
        known = state.savepoints.get(name)
        if known is not None:
            if known.epoch != command.epoch:
                return no("name-taken", f"savepoint {name} is epoch {known.epoch}", epoch=known.epoch)
            return yes(outcome="already", epoch=known.epoch, name=name)
        record = self._epochs.get(command.epoch)
        if record is None:
            return self._epochs.not_known(command.epoch)
        if not record.kept:
            return no("not-committed", f"epoch {record.epoch} is {record.fate}: only a committed epoch can be named")
        if len(state.savepoints) >= SAVEPOINTS_MAX:
            return no("full", f"there are {len(state.savepoints)} savepoints; at most {SAVEPOINTS_MAX} are kept")
        state.savepoints[name] = SavepointRecord(epoch=record.epoch, pinned_at=command.at)
        self._derive()
        return yes(outcome="pinned", epoch=record.epoch, name=name)

    def move(self, name: str, record: SavepointRecord) -> None:
        """Point a rule's automatic savepoint at a retained epoch. The limit on savepoints does not apply."""
        known = self.get(name)
        if known is None or known.epoch != record.epoch:
            self._state.savepoints[name] = record
            self._derive()

    def unpin(self, command: UnpinCommand) -> Result:
        """Remove a savepoint."""
        known = self._state.savepoints.pop(command.name, None)
        if known is None:
            return no("unknown", f"there is no savepoint {command.name}")
        self._derive()
        self._epochs.forget_old()
        return yes(epoch=known.epoch, name=command.name)
