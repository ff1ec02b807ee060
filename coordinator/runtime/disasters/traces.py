"""What the store shows of a cluster's past. A ledger that knows less has lost data, and must not lead.

The store is read once, before the ledger is. Whatever it shows was in the ledger first, so a whole ledger is never behind it.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from coordinator.ledger.records import SEALED
from coordinator.ledger.recovery import numbers_of
from protocol.epochs.digests import EPOCHS_PREFIX, FENCES_PREFIX, epoch_of_key
from protocol.epochs.ledger_copy import LedgerCopy, Numbers, read_copy
from protocol.epochs.stored import read_outline
from protocol.errors import ObjectCorrupt, ObjectMissing, UnsupportedVersion

if TYPE_CHECKING:
    from coordinator.ledger.records import LedgerState
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore
    from protocol.restore.forks import Fork

_FENCE_KEY: Final = re.compile(rf"{FENCES_PREFIX}(\d{{20}})\.json")


class Traces(NamedTuple):
    epoch: int
    """The newest one with a manifest; 0: there is none, or only that with which a fork begins."""
    numbers: Numbers
    """The highest that the store names."""
    copy: LedgerCopy | None

    def unknown_to(self, state: LedgerState) -> str:
        """What the store has and this ledger does not know, in words; "": nothing."""
        record = state.epochs.get(self.epoch)
        if self.epoch > state.committed and (record is None or record.state != SEALED):
            known = f"knows no epoch after {state.committed}" if state.committed else "knows no epoch"
            return f"the store has epoch {self.epoch} of this cluster, and the ledger {known}"
        for name, there, here in zip(
            ("incarnation", "session", "epoch"), self.numbers, numbers_of(state), strict=False
        ):
            if there > here:
                return f"the store knows of {name} {there} of this cluster, and the ledger only of {name} {here}"
        return ""


def read_traces(store: ObjectStore, keys: ClusterKeys, fork: Fork | None) -> Traces:
    """Blocks, and raises `StoreError`."""
    copy = read_copy(store, keys)
    listed = sorted(filter(None, map(epoch_of_key, store.list(EPOCHS_PREFIX))), reverse=True)
    own = [epoch for epoch in listed if fork is None or epoch != fork.epoch]
    fences = [int(found[1]) for found in map(_FENCE_KEY.fullmatch, store.list(FENCES_PREFIX)) if found]
    numbers = Numbers(max(fences, default=0), 0, max(own, default=0), 0)
    if copy is not None:
        numbers = Numbers(*map(max, numbers, copy.numbers))
    return Traces(next((epoch for epoch in own if _has_manifest(store, epoch)), 0), numbers, copy)


def _has_manifest(store: ObjectStore, epoch: int) -> bool:
    try:
        read_outline(store, epoch)
    except (ObjectMissing, ObjectCorrupt, UnsupportedVersion):
        return False  # a tombstone, damage, or the collector was faster
    return True
