"""An S3-like store with faults: failed requests may still take effect later, listings are stale, reads corrupt."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.errors import StoreError
from protocol.ports import PutResult
from simulations.world.storage.store_view import StoreView

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.prng import Prng


class Bucket(StoreView):
    """An `ObjectStore`.

    Args:
        random: Generates the faults.
        later: Schedules a request to run after a long delay.
        changed: Called with the key of each deleted or replaced object.
    """

    def __init__(
        self, random: Prng, later: Callable[[Callable[[], object]], None], changed: Callable[[str], None]
    ) -> None:
        self.objects: dict[str, bytes] = {}
        super().__init__(self._read, self.objects.keys)
        self.true = StoreView(self.objects.get, self.objects.keys)
        """A fault-free view of the objects."""
        self.faults = 0
        """The fault rate, per 1,000 write requests. Reads and listings use other denominators."""
        self.full = False
        self._random = random
        self._later = later
        self._changed = changed
        self._listed: dict[str, list[tuple[str, int]]] = {}

    def _fails(self, out_of: int = 1000) -> bool:
        return bool(self.faults) and self._random.chance(self.faults, out_of)

    def get(self, key: str, *, size_max: int) -> bytes:
        """Read an object. Only repacking reads entire packs, which is rare, so those reads are corrupted more often."""
        data = super().get(key, size_max=size_max)
        return data[:8] + bytes(200) + data[208:] if key.startswith("packs/") and self._fails(100) else data

    def _read(self, key: str) -> bytes | None:
        data = self.objects.get(key)
        if data is None or not self._fails(3000):
            return data
        offset = self._random.below(len(data))
        return self._random.pick((None, data[:offset], data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]))

    def corrupted(self, key: str) -> StoreView:
        """Return a view in which one object has a flipped bit, is truncated, or is swapped for another."""
        data = self.objects[key]
        offset = self._random.below(len(data))
        other = self._random.pick([name for name in self.objects if name[0] == key[0]])
        wrong = self._random.pick(
            (data[:offset], data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :], self.objects[other])
        )
        return StoreView((self.objects | {key: wrong}).get, self.objects.keys)

    def list_sizes(self, prefix: str) -> list[tuple[str, int]]:
        """List keys and sizes, occasionally returning the previous, stale listing."""
        if not self._fails(300):
            self._listed[prefix] = sorted(
                (key, len(data)) for key, data in self.objects.items() if key.startswith(prefix)
            )
        return self._listed.get(prefix, [])

    def put(self, key: str, data: bytes) -> PutResult:
        self._request("put", key, lambda: self.objects.setdefault(key, data))
        return PutResult.CREATED

    def replace(self, key: str, data: bytes) -> None:
        self._request("replace", key, lambda: self._set(key, data))

    def delete(self, key: str) -> None:
        self._request("delete", key, lambda: self._set(key, None))

    def _set(self, key: str, data: bytes | None) -> None:
        self.objects.pop(key, None)
        if data is not None:
            self.objects[key] = data
        self._changed(key)

    def _request(self, operation: str, key: str, execute: Callable[[], object]) -> None:
        if self.full and operation != "delete":
            raise StoreError(operation, key, "no space", errno_name="ENOSPC")
        if self._fails():
            if self._random.chance(1, 2):
                self._later(execute)
            raise StoreError(operation, key, "no answer", definite=False)
        execute()
