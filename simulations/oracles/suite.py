"""Creates the oracles of a run and applies them to each ledger entry and each manifest that becomes visible.

Oracles compare Cleancut's behaviour with the ground truth, the simulator's own record of what happened. Each module
names the invariants that it checks; `docs/design/invariants.md` defines them.

* `cuts/`: each epoch is a consistent global snapshot.
* `delivery/`: messages, steps and outputs happen once and in order. Workloads call most of these.
* `recovery/`: rollbacks, log replay, handovers and waking restore the right state in the right place.
* `stored/`: stored epochs and history are durable, intact and no larger than necessary.
* This folder: agreement among coordinators, failure detection, API responses and liveness.

The ground truth itself checks FIFO delivery (I6), leader terms (I20) and incarnation fencing (I22).

Run option: `deep` (verification also reads chunks).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from protocol.epochs.digests import EPOCHS_PREFIX, epoch_of_key
from protocol.epochs.documents import decode_manifest
from protocol.epochs.tombstones import decode_tombstone
from protocol.errors import StoreError
from simulations.oracles.busy import BusyOracle
from simulations.oracles.cached_reader import CachedEpochReader, ObjectCache
from simulations.oracles.cuts.channel_states import check_channel_states
from simulations.oracles.cuts.conservation import check_conservation
from simulations.oracles.cuts.membership import check_membership
from simulations.oracles.cuts.reachability import check_reachable
from simulations.oracles.cuts.vector_clocks import check_vector_clocks
from simulations.oracles.epochs import EpochHistory
from simulations.oracles.recovery.handovers import running
from simulations.oracles.stored.collection import CollectionOracle
from simulations.oracles.stored.durability import VERIFIED_EVERY, check_durable, check_verified
from simulations.oracles.stored.history import TurnHistory
from simulations.oracles.stored.repeats import Repeats
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess


class Oracles:
    """All oracles for one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.history = EpochHistory(cluster)
        self.turns = TurnHistory(cluster)
        self.busy = BusyOracle(cluster)
        self.collection = CollectionOracle(cluster)
        cluster.store.collected = self.collection.changed
        self._view = cluster.store.as_written
        self._seen = ObjectCache(self._view)
        self._repeats = Repeats(cluster)
        self.manifests_checked = 0
        """How many manifests were checked."""
        self.recorded_messages = 0
        """Total number of in-flight messages in those manifests."""

    def object_visible(self, key: str, data: bytes) -> None:
        """Check an object that has become visible in the store, if it is a manifest or a tombstone."""
        if not key.startswith(EPOCHS_PREFIX):
            return
        epoch = epoch_of_key(key)
        if epoch is None:
            return
        if decode_tombstone(data) is not None:
            self.history.tombstone_visible(int(epoch))
            return
        self.manifests_checked += 1
        self.history.manifest_visible(int(epoch), data)
        try:
            self._check_manifest(int(epoch), key, data)
        except StoreError as error:
            raise Violation("I12", f"epoch {epoch} is visible and cannot be read: {error}") from error

    def _check_manifest(self, epoch: int, key: str, data: bytes) -> None:
        cluster = self._cluster
        with_suspended = self._seen.manifest(decode_manifest(data, name=key))
        manifest = running(with_suspended)
        reader = CachedEpochReader(self._view, manifest, self._seen)
        check_membership(self.history.started[epoch], manifest)
        self.recorded_messages += check_channel_states(cluster.truth, reader, cluster.workload.forms)
        check_vector_clocks(cluster.truth, manifest)
        check_conservation(cluster, reader)
        if cluster.options.deploys:
            cluster.handovers.check_manifest(with_suspended)
        if self.manifests_checked & (self.manifests_checked - 1) == 0:
            # This check scans the entire event history, so it runs only when the count is a power of two.
            check_reachable(cluster, reader)
        check_durable(cluster, reader)
        self._repeats.check(reader)
        if self.manifests_checked % VERIFIED_EVERY == 1:
            check_verified(cluster, epoch, data, deep=cluster.options.deep)
        cluster.workload.check_epoch(cluster, reader)

    def entry_applied(self, coordinator: CoordinatorProcess, command: dict[str, Any], result: dict[str, Any]) -> None:
        """Pass an applied ledger entry to the oracles."""
        self.history.entry_applied(coordinator, command, result)
        if command["kind"] == "rollback" and result.get("outcome") == "begun":
            self.turns.began_from[command["incarnation"]] = command["epoch"]
        if self._cluster.options.collects and command["kind"] in {"commit", "retire"}:
            self.collection.entry_applied(coordinator.ledger)

    def outcome_reported(self, name: str, epoch: int, outcome: str) -> None:
        """Check the epoch outcome that was reported to a participant."""
        self.history.outcome_reported(name, epoch, outcome)
