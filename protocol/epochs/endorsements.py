"""Endorsements keep stored documents valid after the cluster's secret has changed.

A former secret may have leaked, so its signatures are never trusted again. Nor are documents signed again, because
others refer to them by digest. Instead, the new secret signs a list of the digests that were genuine at the change.

An endorsement is an object with a signature, and then one digest per line. One that is damaged, or that another secret
has signed, is ignored. Everything here blocks, and raises `StoreError` if the store fails.
"""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Final

from protocol.epochs.digests import DIGEST_PREFIX, digest
from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.limits import MIB

if TYPE_CHECKING:
    from collections.abc import Iterable

    from protocol.keys import ClusterKeys
    from protocol.ports import ObjectStore

ENDORSEMENTS_PREFIX: Final = "endorsements/"
ENDORSE_HINT: Final = "if the secret was replaced, run `cleancut keys endorse OLD_SECRET_FILE`"
_PURPOSE: Final = b"cleancut endorsement\0"
_BYTES_MAX: Final = 8 * MIB
_DIGESTS_MAX: Final = 100_000
"""Per object. Their lines fit into `_BYTES_MAX`."""


class Endorsements:
    """What these keys have endorsed in a store. It is read once, and only if a signature does not verify."""

    def __init__(self, store: ObjectStore, keys: ClusterKeys) -> None:
        self._store = store
        self._keys = keys

    def accepts(self, data: bytes, signature: str) -> bool:
        """Whether the keys have signed or endorsed these bytes."""
        return self._keys.verify_manifest(data, signature) or digest(data) in self.digests

    @cached_property
    def digests(self) -> set[str]:
        """The digests of the endorsed documents."""
        endorsed: set[str] = set()
        for key in list(self._store.list(ENDORSEMENTS_PREFIX)):
            with suppress(ObjectMissing, ObjectCorrupt, UnicodeDecodeError):
                signature, _, lines = self._store.get(key, size_max=_BYTES_MAX).partition(b"\n")
                if self._keys.verify_manifest(_PURPOSE + lines, signature.decode()):
                    endorsed.update(lines.decode().split())
        return endorsed

    def add(self, digests: Iterable[str]) -> None:
        """Endorse the documents with these digests. Nothing is written if all are endorsed already."""
        new = sorted({named for named in digests if named not in self.digests})
        for start in range(0, len(new), _DIGESTS_MAX):
            batch = new[start : start + _DIGESTS_MAX]
            lines = "\n".join(batch).encode()
            data = f"{self._keys.sign_manifest(_PURPOSE + lines)}\n".encode() + lines
            # `put` would refuse to repair a damaged object of the same name.
            self._store.replace(ENDORSEMENTS_PREFIX + digest(data).removeprefix(DIGEST_PREFIX), data)
            self.digests.update(batch)
