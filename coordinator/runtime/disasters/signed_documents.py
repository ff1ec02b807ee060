"""Finds everything in a store that a secret stands behind, so that the next secret can endorse it. Blocks."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from coordinator.runtime.http.audit import genuine_documents
from protocol.epochs import ledger_copy
from protocol.epochs.digests import EPOCHS_PREFIX, digest, epoch_of_key
from protocol.epochs.documents import decode_manifest
from protocol.epochs.genuine import GenuineManifests
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.limits import MANIFEST_BYTES_MAX
from protocol.restore import forks

if TYPE_CHECKING:
    from collections.abc import Iterator

    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore


class SignedDocuments(NamedTuple):
    """The genuine documents of a store."""

    digests: list[str]
    epochs: int
    """How many of them are manifests."""
    not_signed: list[int]
    """The epochs whose manifests are damaged, or of another secret."""


def signed_documents(store: ObjectStore, keys: ClusterKeys) -> SignedDocuments:
    """Check the manifests, the copy of the ledger, the fork's record and the audit log. Raises `StoreError`."""
    genuine = GenuineManifests(store, keys)
    manifests: list[str] = []
    not_signed: list[int] = []
    for key in sorted(store.list(EPOCHS_PREFIX)):
        if (epoch := epoch_of_key(key)) is None:
            continue
        try:
            data = store.get(key, size_max=MANIFEST_BYTES_MAX)
            if genuine.accepts(data, decode_manifest(data, name=key)):
                manifests.append(digest(data))
            else:
                not_signed.append(epoch)
        except ObjectMissing:
            continue  # a tombstone
        except ObjectCorrupt:
            not_signed.append(epoch)
    return SignedDocuments([*manifests, *map(digest, _records(store, keys))], len(manifests), not_signed)


def _records(store: ObjectStore, keys: ClusterKeys) -> Iterator[bytes]:
    yield from genuine_documents(store, keys)
    if (copy := ledger_copy.read_copy(store, keys)) is not None:
        yield ledger_copy.signed_bytes(copy)
    try:
        fork = forks.read_fork(store, keys)
    except ObjectCorrupt:
        return  # it stays invalid, which every start of the fork reports
    if fork is not None:
        yield forks.signed_bytes(fork)
