"""I15: the collector takes nothing that a kept epoch names, before or after its commit. L6: it takes the other epochs.

The other judges see removed objects as they were written (`SimulatedStore.removed`). This one looks at what is really there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.epochs.digests import epoch_of_key
from protocol.epochs.packs import PackReader
from protocol.epochs.walk import walk_epoch
from protocol.offline.verify import verify_epoch
from simulations.oracles.stored.rot import was_spoiled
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
        """A replica has applied a commit, or has retired epochs."""
        for epoch, record in ledger.state.epochs.items():
            if record.retired:
                self.retired.add(epoch)
                self._named.pop(epoch, None)
            elif record.kept and epoch not in self._named and epoch not in self.retired:
                named = self._named[epoch] = {}
                for each in walk_epoch(self._cluster.store.meant, epoch):
                    named.setdefault(each.key, set()).update([each.chunk.digest] if each.chunk else ())
                for key in sorted(named.keys() & self._cluster.store.removed.keys()):
                    self.changed(key)

    def changed(self, key: str) -> None:
        """The collector has deleted or repacked an object. Raises `Violation`."""
        store = self._cluster.store
        data = store.visible(key)
        for epoch, named in self._named.items():
            if key in named and key not in store.spoiled.meant:
                there = PackReader.from_bytes(data) if data and named[key] else ()
                if data is None or any(chunk not in there for chunk in named[key]):
                    raise Violation("I15", f"epoch {epoch} is kept, and the collector has taken its {key}")

    def judge_end(self) -> None:
        """Kept epochs verify, and retired ones leave the store. Raises `Violation`."""
        cluster = self._cluster
        for epoch in self._named:
            if not was_spoiled(cluster, epoch):
                for finding in verify_epoch(cluster.store.now, epoch, cluster.keys, stop_at_first=True).findings:
                    raise Violation("I14", f"epoch {epoch} is kept, but {finding.kind} {finding.key}: {finding.detail}")
        retired, end = set(self.retired), cluster.world.now + 120 * SECOND
        # A damaged epoch holds the collector up for as long as it is kept.
        while not cluster.store.spoiled.of_epochs() and (
            left := retired & set(map(epoch_of_key, cluster.store.keys()))
        ):
            if cluster.world.now > end:
                raise LivenessViolation("L6", f"epoch {min(left)} is retired, and stays in the store")
            cluster.world.run(cluster.world.now + SECOND // 4)
