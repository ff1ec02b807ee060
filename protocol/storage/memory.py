"""An object store in memory, for one process, tests and simulation. Its objects are gone when the process ends.

Tests can make the next put fail, and can have a hook called before every operation, which may wait or raise.
`operations` lists what was done.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Final
from weakref import WeakValueDictionary

from protocol.errors import ObjectConflict, ObjectCorrupt, ObjectMissing, ObjectTooLarge, StoreError
from protocol.ids import ClusterName
from protocol.ports import PutResult
from protocol.storage.names import check_key, check_prefix

OPERATIONS_REMEMBERED_MAX: Final = 10_000


class MemoryStore:
    """Objects in a dict. Thread safe.

    Attributes:
        operations: The last operations with their keys, oldest first.
        before_operation: Called with operation and key before each one, outside the lock: a place for delays and
            faults.
    """

    def __init__(self, cluster: ClusterName, *, name: str = "") -> None:
        self._url = f"memory:{name}"
        self._cluster = cluster
        self._objects: dict[str, bytes] = {}
        self._lock = threading.Lock()
        self._put_failures: deque[StoreError] = deque()
        self.operations: deque[tuple[str, str]] = deque(maxlen=OPERATIONS_REMEMBERED_MAX)
        self.before_operation: Callable[[str, str], None] | None = None

    @property
    def url(self) -> str:
        """``memory:`` and its name."""
        return self._url

    @property
    def cluster(self) -> ClusterName:
        """The cluster whose objects it holds."""
        return self._cluster

    def fail_next_put(self, error: StoreError) -> None:
        """The next put raises this instead of storing; several calls queue up."""
        self._put_failures.append(error)

    def put(self, key: str, data: bytes) -> PutResult:
        """Create an object."""
        check_key("put", key)
        self._begin("put", key)
        if self._put_failures:
            raise self._put_failures.popleft()
        with self._lock:
            existing = self._objects.get(key)
            if existing is None:
                self._objects[key] = bytes(data)
                return PutResult.CREATED
            if existing == data:
                return PutResult.ALREADY_THERE
        raise ObjectConflict(
            "put", key, f"holds different content ({len(existing)} bytes stored, {len(data)} to write)"
        )

    def replace(self, key: str, data: bytes) -> None:
        """Replace an object."""
        check_key("replace", key)
        self._begin("replace", key)
        if self._put_failures:
            raise self._put_failures.popleft()
        with self._lock:
            self._objects[key] = bytes(data)

    def get(self, key: str, *, size_max: int) -> bytes:
        """The whole object."""
        data = self._get("get", key)
        if len(data) > size_max:
            raise ObjectTooLarge.of(key, len(data), size_max)
        return data

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Exactly `length` bytes from `offset`."""
        assert offset >= 0, "a range begins in the object"
        assert length >= 0, "a range has a length"
        data = self._get("get_range", key)
        if offset + length > len(data):
            raise ObjectCorrupt(
                "get", key, f"{len(data)} bytes are stored, too few to read {length} at offset {offset}"
            )
        return data[offset : offset + length]

    def size(self, key: str) -> int:
        """Bytes of an object."""
        return len(self._get("size", key))

    def list(self, prefix: str) -> Iterator[str]:
        """Keys that begin with `prefix`, sorted."""
        check_prefix(prefix)
        self._begin("list", prefix)
        with self._lock:
            keys = sorted(key for key in self._objects if key.startswith(prefix))
        return iter(keys)

    def delete(self, key: str) -> None:
        """Remove an object; a missing one is fine."""
        check_key("delete", key)
        self._begin("delete", key)
        with self._lock:
            self._objects.pop(key, None)

    def replace_for_test(self, key: str, data: bytes) -> None:
        """Change an object's bytes, as a failing disk or an attacker would."""
        with self._lock:
            self._objects[key] = data

    def _get(self, operation: str, key: str) -> bytes:
        check_key("get", key)
        self._begin(operation, key)
        with self._lock:
            data = self._objects.get(key)
        if data is None:
            raise ObjectMissing("get", key, f"no such object in {self._url}")
        return data

    def _begin(self, operation: str, key: str) -> None:
        self.operations.append((operation, key))
        if self.before_operation is not None:
            self.before_operation(operation, key)


_named: WeakValueDictionary[tuple[str, str], MemoryStore] = WeakValueDictionary()
_named_lock: Final = threading.Lock()


def named_store(name: str, cluster: ClusterName) -> MemoryStore:
    """This process's store of this name. It lives as long as somebody refers to it."""
    with _named_lock:
        store = _named.get((name, cluster))
        if store is None:
            store = _named[name, cluster] = MemoryStore(cluster, name=name)
        return store
