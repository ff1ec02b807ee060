"""Decides whether a manifest is this cluster's own. The current secret must stand behind it in one of three ways.

1. It has signed the manifest.
2. It has endorsed the manifest (`protocol.epochs.endorsements`).
3. It has signed a copy of the ledger that lists the manifest as committed. This needs nothing of the former secret, so
   it also covers a secret file that was simply replaced.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING

from protocol.epochs.digests import digest
from protocol.epochs.documents import verify_signature
from protocol.epochs.endorsements import Endorsements
from protocol.epochs.ledger_copy import read_committed

if TYPE_CHECKING:
    from protocol.epochs.manifest import Manifest
    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore


class GenuineManifests:
    """Checks the manifests of one store. It reads from the store only for those of a former secret, and only once."""

    def __init__(self, store: ObjectStore, keys: ClusterKeys) -> None:
        self._store = store
        self._keys = keys
        self._endorsements = Endorsements(store, keys)

    def accepts(self, data: bytes, manifest: Manifest) -> bool:
        """Whether `data`, the stored bytes of `manifest`, is genuine. Blocks, and raises `StoreError`."""
        return verify_signature(data, manifest, self._keys) or self.vouches_for(data)

    def vouches_for(self, data: bytes) -> bool:
        """Whether an endorsement or the ledger's copy lists this manifest, whichever secret has signed it."""
        named = digest(data)
        return named in self._endorsements.digests or named in self._committed

    @cached_property
    def _committed(self) -> set[str]:
        return read_committed(self._store, self._keys)
