"""Helpers for jobs that scan all retained epochs while the cluster may be running.

The store is listed once, so later epochs are not seen. An epoch that the collector removes during the scan is skipped.
Its manifest is deleted first, so a missing object indicates corruption only while the manifest exists.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cache
from typing import Final, TypeAlias

from protocol.epochs.digests import PACKS_PREFIX, SNAPSHOTS_PREFIX, epoch_of_key, manifest_key
from protocol.errors import ObjectMissing, StoreError
from protocol.limits import MIB
from protocol.ports import ObjectStore, PutResult

Progress: TypeAlias = Callable[[int, int], None]
"""Called with the number of epochs done and the total."""
CONTENT_PREFIXES: Final = (PACKS_PREFIX, SNAPSHOTS_PREFIX)
_CACHE_BYTES_MAX: Final = 64 * MIB


def each_epoch(sizes: Mapping[str, int], progress: Progress) -> Iterator[int]:
    """Yield the listed epochs, oldest first, including abandoned ones."""
    epochs = sorted(filter(None, map(epoch_of_key, sizes)))
    for done, epoch in enumerate(epochs):
        progress(done, len(epochs))
        yield epoch
    progress(len(epochs), len(epochs))


def is_removed(store: ObjectStore, epoch: int) -> bool:
    """Whether the manifest is gone. Raises `StoreError`."""
    try:
        store.size(manifest_key(epoch))
    except ObjectMissing:
        return True
    return False


class CachingReader:
    """A read-only `ObjectStore` that caches everything but packs. Consecutive epochs share most of these objects.

    `pack_sizes` also caches pack sizes. Do not combine it with range reads: the collector may repack meanwhile.
    """

    def __init__(self, store: ObjectStore, *, pack_sizes: bool = False) -> None:
        self._pack_size: Callable[[str], int] = cache(store.size) if pack_sizes else store.size
        self._store = store
        self._cache: dict[str, bytes] = {}
        self._bytes = 0
        self.url = store.url
        self.get_range = store.get_range
        self.list = store.list

    def size(self, key: str) -> int:
        return self._pack_size(key) if key.startswith(PACKS_PREFIX) else self._store.size(key)

    def get(self, key: str, *, size_max: int) -> bytes:
        data = self._cache.get(key)
        if data is None or len(data) > size_max:
            data = self._store.get(key, size_max=size_max)
            if not key.startswith(PACKS_PREFIX):
                if self._bytes > _CACHE_BYTES_MAX:
                    self._cache = {}
                    self._bytes = 0
                self._cache[key] = data
                self._bytes += len(data)
        return data

    def put(self, key: str, data: bytes) -> PutResult:
        """Refused."""
        raise StoreError("put", key, "the store is open read-only")

    def replace(self, key: str, data: bytes) -> None:
        """Refused."""
        raise StoreError("replace", key, "the store is open read-only")

    def delete(self, key: str) -> None:
        """Refused."""
        raise StoreError("delete", key, "the store is open read-only")
