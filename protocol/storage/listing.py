"""Lists a store's keys with their object sizes. A bucket's listing has both, which saves a request per object."""

from __future__ import annotations

from collections.abc import Iterator

from protocol.errors import ObjectMissing
from protocol.ports import ObjectStore


def exists(store: ObjectStore, key: str) -> bool:
    """Whether an object is there. Raises `StoreError` if the store cannot tell."""
    try:
        store.size(key)
    except ObjectMissing:
        return False
    return True


def list_sizes(store: ObjectStore, prefix: str) -> Iterator[tuple[str, int]]:
    """Yield sorted (key, size) pairs with this prefix. Uses the store's own `list_sizes` if it has one."""
    own = getattr(store, "list_sizes", None)
    if own is not None:
        yield from own(prefix)
        return
    for key in store.list(prefix):
        try:
            yield key, store.size(key)
        except ObjectMissing:
            continue  # deleted since it was listed
