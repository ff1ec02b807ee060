"""Checks that garbage collection deletes nothing that a retained epoch needs (I15), but deletes retired ones (L6).

This includes deletions before the epoch's commit. Other oracles still see deleted objects through
`SimulatedStore.removed`; this one reads the store's real content.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import epoch_of_key
from protocol.epochs.packs import PackReader
from protocol.epochs.walk import walk_epoch
from protocol.offline.verify import verify_epoch
from simulations.oracles.stored.corruption import was_corrupted
from simulations.world.event_queue import SECOND
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from coordinator.ledger import Ledger
    from simulations.cluster.cluster import SimulatedCluster


class CollectionOracle:
    """Follows the epochs that the ledger keeps."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._named: dict[int, dict[str, set[str]]] = {}
        """Kept epoch -> key -> chunks."""
        self.retired: set[int] = set()

    def entry_applied(self, ledger: Ledger) -> None:
        """Update the retained epochs after a commit or retire entry."""
        for epoch, record in ledger.state.epochs.items():
            if record.retired:
                self.retired.add(epoch)
                self._named.pop(epoch, None)
            elif record.kept and epoch not in self._named and epoch not in self.retired:
                named = self._named[epoch] = {}
                for reference in walk_epoch(self._cluster.store.as_written, epoch):
                    named.setdefault(reference.key, set()).update([reference.chunk.digest] if reference.chunk else ())
                for key in sorted(named.keys() & self._cluster.store.removed.keys()):
                    self.changed(key)

    def changed(self, key: str) -> None:
        """Raise `Violation` if deleting or repacking this object removed data of a retained epoch."""
        store = self._cluster.store
        data = store.visible(key)
        for epoch, named in self._named.items():
            if key in named and key not in store.spoiled.originals:
                chunks = PackReader.from_bytes(data) if data and named[key] else ()
                if data is None or any(chunk not in chunks for chunk in named[key]):
                    raise Violation("I15", f"epoch {epoch} is kept, and the collector has taken its {key}")

    def check_end(self) -> None:
        """Check that retained epochs verify and retired ones are eventually deleted. Raises `Violation`."""
        cluster = self._cluster
        for epoch in self._named:
            if not was_corrupted(cluster, epoch):
                for finding in verify_epoch(cluster.store.now, epoch, cluster.keys, stop_at_first=True).findings:
                    raise Violation("I14", f"epoch {epoch} is kept, but {finding.kind} {finding.key}: {finding.detail}")
        retired = set(self.retired)
        deadline = cluster.world.now + 120 * SECOND
        # A damaged epoch holds the collector up for as long as it is kept.
        while not cluster.store.spoiled.affects_epochs() and (
            remaining := retired & set(map(epoch_of_key, cluster.store.keys()))
        ):
            if cluster.world.now > deadline:
                raise LivenessViolation("L6", f"epoch {min(remaining)} is retired, and stays in the store")
            cluster.world.run(cluster.world.now + SECOND // 4)
