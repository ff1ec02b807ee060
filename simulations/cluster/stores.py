"""One process's blocking client for the simulated object store (`simulations.world.storage.object_store`)."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from protocol.errors import StoreError
from protocol.storage.remote_reads import RemoteReads
from simulations.cluster.loop import Killed
from simulations.world.event_queue import SECOND
from simulations.world.prng import stream
from simulations.world.storage.object_store import DiedInPut

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from protocol.ports import PutResult
    from simulations.cluster.cluster import SimulatedCluster

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


class _SequentialReads(RemoteReads):
    """Runs parallel reads sequentially, because the simulator has one thread."""

    def map_parallel(self, work: Callable[[_Item], _Result], items: Iterable[_Item]) -> list[_Result]:
        return list(map(work, items))


class ProcessStore:
    """An `ObjectStore` with injected faults. Calls take no time: the simulated thread has already added the latency."""

    def __init__(self, cluster: SimulatedCluster, name: str, instance: int) -> None:
        self._cluster = cluster
        self._name = name
        self.corrupt_reads: list[str] = []
        """Keys whose reads returned corrupt bytes. The oracles read and clear this."""
        self.keys_read: set[str] = set()
        """Keys that were read in full. The oracles read and clear this."""
        self.distant = _SequentialReads() if cluster.options.bucket else None
        self._random = stream(cluster.options.seed, f"store:{name}:{instance}")

    @property
    def url(self) -> str:
        return "simulated:store"

    def put(self, key: str, data: bytes) -> PutResult:
        store = self._cluster.store
        self._maybe_fail("put", key)
        if store.hang and self._random.chance(store.hang, 1000):
            self._cluster.probes.hit("store.timeout")
            if self._random.chance(1, 2):
                late = SECOND + self._random.below(4 * SECOND)
                self._cluster.world.after(late, self._random, self._put_late, key, data)
            raise StoreError("put", key, "no answer", errno_name="ETIMEDOUT", definite=False)
        response_lost = store.unheard and self._random.chance(store.unheard, 1000)
        try:
            result = store.put_plain(self._name, key, data)
        except DiedInPut:
            raise Killed from None
        if response_lost:
            self._cluster.probes.hit("store.timeout_after_success")
            raise StoreError("put", key, "no answer", errno_name="ETIMEDOUT", definite=False)
        return result

    def _put_late(self, key: str, data: bytes) -> None:
        """A request whose caller has given up still arrives. Nobody learns its outcome."""
        self._cluster.probes.hit("store.put_after_timeout")
        with suppress(StoreError, DiedInPut):
            self._cluster.store.put_plain(self._name, key, data)

    def get(self, key: str, *, size_max: int) -> bytes:
        self._maybe_fail("get", key)
        self.keys_read.add(key)
        reader = self._cluster.store.reader()
        try:
            return reader.get(key, size_max=size_max)
        finally:
            self.corrupt_reads += reader.rotten

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        self._maybe_fail("get", key)
        reader = self._cluster.store.reader()
        data = reader.get_range(key, offset, length)
        self.corrupt_reads += reader.rotten
        return data

    def size(self, key: str) -> int:
        return self._cluster.store.objects.size(key)

    def list(self, prefix: str) -> Iterator[str]:
        if self._name in self._cluster.targets:  # a participant looks for fences
            self._maybe_fail("list", prefix)
        return self._cluster.store.objects.list(prefix)

    def replace(self, key: str, data: bytes) -> None:
        self._maybe_fail("replace", key)
        try:
            self._cluster.store.replace_plain(self._name, key, data)
        except DiedInPut:
            raise Killed from None

    def delete(self, key: str) -> None:
        self._maybe_fail("delete", key)
        store = self._cluster.store
        if store.hang and self._random.chance(store.hang, 1000):
            self._cluster.world.after(self._random.below(5 * SECOND), self._random, self._delete_late, key)
            raise StoreError("delete", key, "no answer", errno_name="ETIMEDOUT", definite=False)
        try:
            store.delete_plain(self._name, key)
        except DiedInPut:
            raise Killed from None

    def _delete_late(self, key: str) -> None:
        with suppress(StoreError, DiedInPut):
            self._cluster.store.delete_plain(self._name, key)

    def _maybe_fail(self, operation: str, key: str) -> None:
        error = self._cluster.store.injected_error(self._name, operation, key)
        if error is not None:
            raise error
