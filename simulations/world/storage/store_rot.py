"""Store corruption (bit rot, truncation, stale blocks, lost writes) and stale listings.

The original bytes of every damaged object are kept. Oracles check an epoch against what was written
(`SimulatedStore.as_written`), while the product reads the damaged bytes (`FaultyReader`) and must detect the
difference.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.epochs.digests import HISTORY_PREFIX
from protocol.errors import ObjectCorrupt, ObjectMissing

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from protocol.ports import ObjectStore, PutResult
    from simulations.world.prng import Prng
    from simulations.world.storage.object_store import SimulatedStore

_PAGE: Final = 512
DAMAGE_KINDS: Final = ("flip", "flip", "cut", "page", "old", "gone")
"""Kinds of damage: a flipped bit, truncation, a garbage page, another object's bytes, and deletion."""


def damaged(random: Prng, how: str, data: bytes, older: Sequence[bytes]) -> bytes:
    """Damage an object's bytes. The result always differs from them.

    Args:
        random: Chooses the position.
        how: One of `DAMAGE_KINDS`, except ``gone``.
        data: What was written.
        older: Other objects' bytes, from which an old or misdirected block may come.
    """
    corrupted = bytearray(data)
    if how == "old":
        others = [content for content in older if content != data]
        if others:
            return others[random.below(len(others))]
    if how == "cut" and data:
        return data[: random.below(len(data))]
    if how == "page" and data:
        start = random.below(len(data))
        garbage = random.next().to_bytes(8, "big") * (_PAGE // 8)
        corrupted[start : start + _PAGE] = garbage[: len(corrupted[start : start + _PAGE])]
        if corrupted != data:
            return bytes(corrupted)
    if not data:
        return b"\0"
    corrupted = bytearray(data)
    # Half of the flips hit the first quarter, where a pack has its chunks. The index at the end has its own digest.
    reach = len(corrupted) if random.chance(1, 2) else len(corrupted) // 4 + 1
    corrupted[random.below(reach)] ^= 1 << random.below(8)
    return bytes(corrupted)


class _View:
    """A read-only object store over another one."""

    def __init__(self, base: ObjectStore) -> None:
        self._base = base

    @property
    def url(self) -> str:
        """The URL of the underlying store."""
        return self._base.url

    def _bytes(self, key: str) -> bytes:
        return self._base.get(key, size_max=1 << 40)

    def get(self, key: str, *, size_max: int) -> bytes:
        """Read an entire object."""
        data = self._bytes(key)
        if len(data) > size_max:
            raise ObjectCorrupt("get", key, f"{len(data)} bytes; at most {size_max} are read")
        return data

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """Read a byte range of an object."""
        data = self._bytes(key)
        if offset + length > len(data):
            raise ObjectCorrupt("get", key, f"{len(data)} bytes; {length} from {offset} were expected")
        return data[offset : offset + length]

    def size(self, key: str) -> int:
        """Return an object's size in bytes."""
        return len(self._bytes(key))

    def list(self, prefix: str) -> Iterator[str]:
        """List the underlying store's keys."""
        return self._base.list(prefix)

    def put(self, key: str, data: bytes) -> PutResult:
        """Fail: the view is read-only."""
        raise AssertionError(f"cannot put {key}: this view of the store is read-only")

    def replace(self, key: str, data: bytes) -> None:
        """Fail: the view is read-only."""
        raise AssertionError(f"cannot replace {key}: this view of the store is read-only")

    def delete(self, key: str) -> None:
        """Fail: the view is read-only."""
        raise AssertionError(f"cannot delete {key}: this view of the store is read-only")


class FaultyReader(_View):
    """The store as one process reads it, with both stored damage and transient read corruption.

    Attributes:
        rotten: Keys for which the process was given wrong bytes.
    """

    def __init__(self, store: SimulatedStore, base: ObjectStore, random: Prng) -> None:
        super().__init__(base)
        self._store = store
        self._random = random
        self.rotten: list[str] = []

    def _bytes(self, key: str) -> bytes:
        store = self._store
        try:
            data = self._base.get(key, size_max=1 << 40)
        except ObjectMissing:
            if store.is_spoiled(key):
                self.rotten.append(key)
            raise
        if store.rot_read and self._random.chance(store.rot_read, 1000):
            how = ("flip", "cut", "page", "old")[self._random.below(4)]
            store.probes.hit(f"store.read_{how}")
            wrong = damaged(self._random, how, data, store.older_than(key))
            self.rotten.append(key)
            store.spoiled.misread.add(key)
            return wrong
        if store.is_spoiled(key):
            self.rotten.append(key)
        return data


class StaleListing(_View):
    """A store whose listings are out of date: they lack the newest objects, or all."""

    def __init__(self, base: ObjectStore, known: frozenset[str]) -> None:
        super().__init__(base)
        self._known = known

    def list(self, prefix: str) -> Iterator[str]:
        """List only the keys that were known at the earlier time."""
        return iter([key for key in self._base.list(prefix) if key in self._known])


class LostDeletes(_View):
    """A store wrapper that sometimes acknowledges a delete or replace without applying it."""

    def __init__(self, base: ObjectStore, lost: Callable[[], bool]) -> None:
        super().__init__(base)
        self._lost = lost

    def put(self, key: str, data: bytes) -> PutResult:
        """Write to the underlying store."""
        return self._base.put(key, data)

    def replace(self, key: str, data: bytes) -> None:
        """Replace an object, unless the request is lost."""
        if not self._lost():
            self._base.replace(key, data)

    def delete(self, key: str) -> None:
        """Delete an object, unless the request is lost."""
        if not self._lost():
            self._base.delete(key)


class DamagedObjects:
    """The damaged objects of one store."""

    def __init__(self) -> None:
        self.originals: dict[str, bytes] = {}
        """Key -> original bytes, for every object that was ever damaged."""
        self.misread: set[str] = set()
        """Objects that a process has read with wrong bytes. It cannot tell them from damaged ones."""

    def note(self, key: str, data: bytes) -> None:
        """Remember an object that is about to be damaged."""
        self.originals.setdefault(key, data)

    def affects_epochs(self) -> bool:
        """Whether any object that an epoch may need was ever damaged. Epochs never need history objects."""
        return any(not key.startswith(HISTORY_PREFIX) for key in self.originals)

    def is_spoiled(self, store: ObjectStore, key: str) -> bool:
        """Whether the object's bytes are wrong now. A later put may have repaired it."""
        original = self.originals.get(key)
        if original is None:
            return False
        try:
            return store.get(key, size_max=1 << 40) != original
        except ObjectMissing:
            return True
        except ObjectCorrupt:
            return True
