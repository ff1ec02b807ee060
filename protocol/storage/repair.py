"""Writes an object to a create-only store, replacing a damaged one under the same key.

Each key has only one valid content: packs and local snapshots are named by digest, and only one manifest per epoch is
ever sealed. Different bytes under such a key usually mean corruption, such as a torn write or a stale block. A
create-only put would then fail forever, as would every later epoch with the same state. An intact object from another
cluster is not replaced; that is a conflict.

`take_manifest_key` does the opposite: it makes sure that a sealed epoch never gets its manifest.

The object is replaced atomically. If it were removed first, another process could repair it just before the removal and
commit an epoch that names it. A crash after the removal would then leave this epoch without the object (promise P2).
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from protocol.epochs.digests import digest, manifest_key, pack_key, snapshot_key
from protocol.epochs.tombstones import decode_tombstone, tombstone
from protocol.errors import ObjectConflict, ObjectCorrupt, ObjectMissing, StoreError, UnsupportedVersion
from protocol.limits import MANIFEST_BYTES_MAX
from protocol.ports import ObjectStore, PutResult

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from protocol.epochs.manifest import Manifest

log = logging.getLogger(__name__)


def put_content(store: ObjectStore, key: str, data: bytes) -> PutResult:
    """Put a pack or local snapshot, and replace a damaged one.

    Raises:
        ObjectConflict: These bytes do not match the key.
        StoreError: As `ObjectStore.put`; or the new object is damaged, too. Another attempt may succeed.
    """
    return _put(store, key, data, lambda found: not _is_named(found, key) and _is_named(data, key))


def put_manifest(store: ObjectStore, key: str, data: bytes) -> PutResult:
    """Put the manifest that the ledger has sealed.

    Raises:
        ObjectConflict: The key holds an intact manifest of another cluster (possibly an earlier one with this name),
            or the epoch was abandoned (`take_manifest_key`).
        StoreError: As `put_content`.
    """
    return _put(store, key, data, lambda found: _manifest_damaged(found, data))


def take_manifest_key(
    store: ObjectStore, epoch: int, *, cluster: str, sealed: str, snapshots: Mapping[str, str]
) -> bool:
    """Put a tombstone under the key of a sealed epoch's manifest, unless the manifest is there.

    An earlier leader may still have the manifest's bytes, and put them at any time. Puts are create-only, so the store
    refuses one of the two.

    Args:
        store: The cluster's store.
        epoch: Sealed, and not known to be committed.
        cluster: The cluster's name.
        sealed: Digest of its manifest.
        snapshots: Participant -> digest of its local snapshot; tells a damaged manifest of this epoch from another's.

    Returns:
        True: the epoch will never have a manifest. False: the sealed manifest is there, durably.

    Raises:
        StoreError: Nothing is certain; another attempt may succeed.
    """
    key = manifest_key(epoch)
    tombstone_data = tombstone(cluster, epoch, sealed)
    try:
        store.put(key, tombstone_data)
    except ObjectConflict:
        pass
    else:
        return True
    try:
        stored = store.get(key, size_max=MANIFEST_BYTES_MAX)
    except ObjectCorrupt:
        stored = b""  # larger than a manifest may be
        if store.size(key) <= MANIFEST_BYTES_MAX:
            raise
    else:
        # Confirm the read, so that a bad one cannot destroy a manifest: this put succeeds only for identical bytes.
        store.put(key, stored)
    if digest(stored) == sealed:
        return False
    if _may_be_replaced(stored, epoch, snapshots):
        log.warning("%s is damaged and cannot be repaired: the epoch is abandoned", key)
        store.replace(key, tombstone_data)
        store.put(key, tombstone_data)
    return True


def _put(store: ObjectStore, key: str, data: bytes, damaged: Callable[[bytes], bool]) -> PutResult:
    try:
        return store.put(key, data)
    except ObjectConflict:
        try:
            stored = store.get(key, size_max=max(len(data), MANIFEST_BYTES_MAX))
        except ObjectMissing:
            return store.put(key, data)  # another process repairs it at this moment
        except ObjectCorrupt:
            stored = b""  # larger than anything that may lie there
        stored_tombstone = decode_tombstone(stored)
        if stored_tombstone is not None and key == manifest_key(stored_tombstone.epoch):
            raise ObjectConflict(
                "put", key, f"epoch {stored_tombstone.epoch} was abandoned, so its manifest cannot be written"
            ) from None
        if not damaged(stored):
            raise
        log.warning("%s is damaged (%s, %d bytes): rewriting it", key, digest(stored)[:19], len(stored))
        store.replace(key, data)
        try:
            store.put(key, data)  # detects a store that silently ignored the replacement
        except ObjectConflict as conflict:
            # It was damaged again at once, or another process was faster. The next attempt will see which.
            raise StoreError("put", key, f"it was rewritten, and still {conflict.reason}") from conflict
        return PutResult.CREATED


def _is_named(data: bytes, key: str) -> bool:
    """Whether this is the pack or local snapshot that the key names."""
    return key in (pack_key(digest(data)), snapshot_key(digest(data)))


def _manifest_damaged(stored: bytes, wanted: bytes) -> bool:
    """Whether the stored bytes may be replaced, because they are not another cluster's intact manifest."""
    # Imported here, because it is rarely needed and not small.
    from protocol.epochs.documents import decode_manifest

    ours = decode_manifest(wanted)
    return _may_be_replaced(stored, ours.epoch, _snapshots(ours), ours)


def _snapshots(manifest: Manifest) -> dict[str, str]:
    return {member.participant: member.snapshot for member in manifest.members}


def _may_be_replaced(stored: bytes, epoch: int, snapshots: Mapping[str, str], ours: Manifest | None = None) -> bool:
    """Whether the stored bytes may be replaced, because they are not an intact manifest of other snapshots.

    A manifest with our local snapshots is ours. If any other byte of it is wrong, it is damaged. If the damage is in
    the digest of a local snapshot, the Merkle root does not fit; an outline then still has our `Manifest.parts`.
    """
    from protocol.epochs.documents import decode_manifest, merkle_root
    from protocol.epochs.outlines import parts_check

    stored_tombstone = decode_tombstone(stored)
    if stored_tombstone is not None:
        return stored_tombstone.epoch != epoch
    try:
        theirs = decode_manifest(stored)
    except ObjectCorrupt:
        return True
    except UnsupportedVersion:
        return False
    if theirs.epoch != epoch:
        return True  # a stale disk block: nobody writes this under this key
    if ours is not None and ours.table and theirs.parts:
        return theirs.table == ours.table or theirs.parts == ours.parts
    if theirs.parts:
        return _snapshots(theirs) == snapshots or theirs.parts == parts_check(snapshots)
    return _snapshots(theirs) == snapshots or theirs.merkle_root != merkle_root(theirs.members, theirs.channels)
