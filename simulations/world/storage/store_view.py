"""Read access to a simulated store's objects for oracles, without the product's store code and without copies."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.errors import ObjectCorrupt, ObjectMissing
from protocol.storage.memory import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from protocol.ports import PutResult


class OpenMemory(MemoryStore):
    """A store in memory that oracles can read."""

    def find(self, key: str) -> bytes | None:
        """An object's bytes; None: there is none."""
        return self._objects.get(key)

    def keys(self) -> list[str]:
        """All keys."""
        return list(self._objects)


class StoreView:
    """A read-only `ObjectStore`."""

    __slots__ = ("_find", "_keys", "_over")

    def __init__(
        self, find: Callable[[str], bytes | None], keys: Callable[[], Iterable[str]], *over: Mapping[str, bytes]
    ) -> None:
        """Create a view.

        Args:
            find: Returns an object's bytes, or None. It is the same bytes object until the object is written again.
            keys: Returns all keys.
            over: Objects that the view shows in place of the stored ones.
        """
        self._find = find
        self._keys = keys
        self._over = over

    @property
    def url(self) -> str:
        """A placeholder URL."""
        return "memory:view"

    def find(self, key: str) -> bytes | None:
        """An object's bytes; None: there is none."""
        for objects in self._over:
            data = objects.get(key)
            if data is not None:
                return data
        return self._find(key)

    def _get(self, key: str) -> bytes:
        data = self.find(key)
        if data is None:
            raise ObjectMissing("get", key, "no such object", errno_name="ENOENT")
        return data

    def get(self, key: str, *, size_max: int) -> bytes:
        """Read an entire object."""
        data = self._get(key)
        if len(data) > size_max:
            raise ObjectCorrupt("get", key, f"{len(data)} bytes; at most {size_max} are read")
        return data

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Read a byte range of an object."""
        data = self._get(key)
        if offset + length > len(data):
            raise ObjectCorrupt("get", key, f"{len(data)} bytes; {length} from {offset} were expected")
        return data[offset : offset + length]

    def size(self, key: str) -> int:
        """Return an object's size in bytes."""
        return len(self._get(key))

    def list(self, prefix: str) -> Iterator[str]:
        """List the keys with this prefix, sorted. As in a real store, temporary files are excluded."""
        keys = {key for source in (self._keys(), *self._over) for key in source if ".tmp-" not in key}
        return iter(sorted(key for key in keys if key.startswith(prefix)))

    def put(self, key: str, data: bytes) -> PutResult:
        """Fail: the view is read-only."""
        raise AssertionError(f"cannot put {key} ({len(data)} bytes): this view of the store is read-only")

    def replace(self, key: str, data: bytes) -> None:
        """Fail: the view is read-only."""
        raise AssertionError(f"cannot replace {key} ({len(data)} bytes): this view of the store is read-only")

    def delete(self, key: str) -> None:
        """Fail: the view is read-only."""
        raise AssertionError(f"cannot delete {key}: this view of the store is read-only")
