"""Reads the store's evidence of a cluster's progress. A ledger that is behind it has lost data, and must not lead.

The store is read once, before the ledger. Everything in it was in the ledger first, so an intact ledger is never
behind.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from coordinator.ledger.records import SEALED, LedgerState
from coordinator.ledger.recovery import numbers_of
from protocol.epochs.digests import EPOCHS_PREFIX, FENCES_PREFIX, epoch_of_key
from protocol.epochs.ledger_copy import LedgerCopy, Numbers, read_copy
from protocol.epochs.stored import read_outline
from protocol.errors import ObjectCorrupt, ObjectMissing, UnsupportedVersion

if TYPE_CHECKING:
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore
    from protocol.restore.forks import Fork

_FENCE_KEY: Final = re.compile(rf"{FENCES_PREFIX}(\d{{20}})\.json")


class StoreEvidence(NamedTuple):
    epoch: int
    """The newest epoch with a manifest, not counting a fork's initial epoch; 0 if there is none."""
    numbers: Numbers
    """The highest incarnation, session, epoch and term found in the store."""
    copy: LedgerCopy | None

    def unknown_to(self, state: LedgerState) -> str:
        """Describe what the store has that the ledger lacks; empty if the ledger is current."""
        record = state.epochs.get(self.epoch)
        if self.epoch > state.committed and (record is None or record.state != SEALED):
            known = f"knows no epoch after {state.committed}" if state.committed else "knows no epoch"
            return f"the store has epoch {self.epoch} of this cluster, and the ledger {known}"
        for name, in_store, in_ledger in zip(
            ("incarnation", "session", "epoch"), self.numbers, numbers_of(state), strict=False
        ):
            if in_store > in_ledger:
                return (
                    f"the store knows of {name} {in_store} of this cluster, and the ledger only of {name} {in_ledger}"
                )
        return ""


def read_traces(store: ObjectStore, keys: ClusterKeys, fork: Fork | None) -> StoreEvidence:
    """Inspect the manifests, the fences and the ledger copy. Blocks, and raises `StoreError`."""
    copy = read_copy(store, keys)
    listed = sorted(filter(None, map(epoch_of_key, store.list(EPOCHS_PREFIX))), reverse=True)
    own = [epoch for epoch in listed if fork is None or epoch != fork.epoch]
    fences = [int(match[1]) for match in map(_FENCE_KEY.fullmatch, store.list(FENCES_PREFIX)) if match]
    numbers = Numbers(max(fences, default=0), 0, max(own, default=0), 0)
    if copy is not None:
        numbers = Numbers(*map(max, numbers, copy.numbers, strict=False))
    return StoreEvidence(next((epoch for epoch in own if _has_manifest(store, epoch)), 0), numbers, copy)


def _has_manifest(store: ObjectStore, epoch: int) -> bool:
    try:
        read_outline(store, epoch)
    except ObjectMissing, ObjectCorrupt, UnsupportedVersion:
        return False  # a tombstone, damage, or the collector was faster
    return True
