"""Checks that everything a manifest references is durable and intact when it becomes visible (invariant I12).

Both checks read what would remain if all processes crashed and the power failed now:

* `check_durable`, for every manifest: each object exists with the bytes that the other oracles verified.
* `check_verified`, for every fourth: Cleancut's own `protocol.offline.verify` must report nothing. Mutants test that
  this verification is complete.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.epochs.digests import manifest_key, pack_key, snapshot_key
from protocol.epochs.documents import chunk_refs
from protocol.ids import Epoch
from protocol.offline.verify import verify_epoch
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.cached_reader import CachedEpochReader

VERIFIED_EVERY: Final = 4


def check_durable(cluster: SimulatedCluster, reader: CachedEpochReader) -> None:
    """Check one manifest.

    Raises:
        Violation: I12.
        StoreError: Something cannot be read, which is I12 as well.
    """
    manifest = reader.manifest
    seen = reader.seen
    image = cluster.store.image()
    keys = [key for member in manifest.members for key in seen.keys_of(member.snapshot)]
    keys += [snapshot_key(manifest.table)] if manifest.table else []
    keys += map(pack_key, manifest.packs)
    for key in keys:
        if image.find(key) != seen.bytes_of(key):
            raise Violation("I12", f"epoch {manifest.epoch} is visible, but a power cut would not leave {key} intact")
    listed = frozenset(manifest.packs)
    for member in manifest.members:
        for ref in chunk_refs(reader.snapshot(member.participant)):
            if ref.pack not in listed:
                raise Violation("I12", f"epoch {manifest.epoch} is visible and does not name pack {ref.pack}")
            seen.read(ref)


def check_verified(cluster: SimulatedCluster, epoch: int, data: bytes, *, deep: bool) -> None:
    """Check one manifest with the product's own verification.

    Raises:
        Violation: I12.
    """
    # A manifest may be visible just before it is durable. Objects that it names may not.
    image = cluster.store.image({manifest_key(Epoch(epoch)): data})
    report = verify_epoch(image, epoch, cluster.keys, deep=deep, stop_at_first=True)
    if not report.ok:
        first = report.findings[0]
        raise Violation("I12", f"epoch {epoch} is visible, but {first.kind} {first.key}: {first.detail}")


def check_all_committed(cluster: SimulatedCluster) -> None:
    """I14: after a power cut every committed epoch is there and undamaged.

    Raises:
        Violation: I14.
    """
    for epoch, state in cluster.oracles.history.states.items():
        if state != "committed":
            continue
        report = verify_epoch(cluster.store.as_written, epoch, cluster.keys, stop_at_first=True)
        if not report.ok:
            first = report.findings[0]
            raise Violation("I14", f"after a power cut epoch {epoch} is lost: {first.kind} {first.key}: {first.detail}")
