"""Damaged objects (bit rot, missing ends, old blocks, lost writes) and listings that are out of date.

For every object that a fault has damaged, the original bytes are remembered. So oracles can judge an epoch by what was written
(`SimulatedStore.meant`), readers get what is there now (`RottenReader`), and the product must notice the difference.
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
HOWS: Final = ("flip", "flip", "cut", "page", "old", "gone")
"""Kinds of damage: one flipped bit, a missing end, a page of something else, an older object's bytes, no object at all."""


def damaged(random: Prng, how: str, data: bytes, older: Sequence[bytes]) -> bytes:
    """Damage an object's bytes. The result always differs from them.

    Args:
        random: Draws the place.
        how: One of `HOWS`, except ``gone``.
        data: What was written.
        older: Other objects' bytes, from which an old or misdirected block may come.
    """
    found = bytearray(data)
    if how == "old":
        others = [each for each in older if each != data]
        if others:
            return others[random.below(len(others))]
    if how == "cut" and data:
        return data[: random.below(len(data))]
    if how == "page" and data:
        start = random.below(len(data))
        garbage = random.next().to_bytes(8, "big") * (_PAGE // 8)
        found[start : start + _PAGE] = garbage[: len(found[start : start + _PAGE])]
        if found != data:
            return bytes(found)
    if not data:
        return b"\0"
    found = bytearray(data)
    # Half of the flips are near the beginning, where a pack has its chunks. Its index, at the end, has a digest of its own.
    reach = len(found) if random.chance(1, 2) else len(found) // 4 + 1
    found[random.below(reach)] ^= 1 << random.below(8)
    return bytes(found)


class _View:
    """A read-only object store over another one."""

    def __init__(self, base: ObjectStore) -> None:
        self._base = base

    @property
    def url(self) -> str:
        """As the store's own."""
        return self._base.url

    def _bytes(self, key: str) -> bytes:
        return self._base.get(key, size_max=1 << 40)

    def get(self, key: str, *, size_max: int) -> bytes:
        """The whole object."""
        data = self._bytes(key)
        if len(data) > size_max:
            raise ObjectCorrupt("get", key, f"{len(data)} bytes; at most {size_max} are read")
        return data

    def get_range(self, key: str, offset: int, length: int) -> bytes:
        """A part of it."""
        data = self._bytes(key)
        if offset + length > len(data):
            raise ObjectCorrupt("get", key, f"{len(data)} bytes; {length} from {offset} were expected")
        return data[offset : offset + length]

    def size(self, key: str) -> int:
        """Its length."""
        return len(self._bytes(key))

    def list(self, prefix: str) -> Iterator[str]:
        """As the store's own."""
        return self._base.list(prefix)

    def put(self, key: str, data: bytes) -> PutResult:
        """Nothing is written through a view."""
        raise AssertionError(f"{key} is put into a store that is only looked at")

    def replace(self, key: str, data: bytes) -> None:
        """Nothing is written through a view."""
        raise AssertionError(f"{key} is replaced in a store that is only looked at")

    def delete(self, key: str) -> None:
        """Nothing is removed through a view."""
        raise AssertionError(f"{key} is removed from a store that is only looked at")


class RottenReader(_View):
    """The store as one process reads it: damaged objects as they are, and reads that go wrong by themselves.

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
        """The keys of a while ago."""
        return iter([key for key in self._base.list(prefix) if key in self._known])


class LostDeletes(_View):
    """The store as one process uses it. Now and then a removal or replacement is confirmed but not carried out."""

    def __init__(self, base: ObjectStore, lost: Callable[[], bool]) -> None:
        super().__init__(base)
        self._lost = lost

    def put(self, key: str, data: bytes) -> PutResult:
        """As the store's own."""
        return self._base.put(key, data)

    def replace(self, key: str, data: bytes) -> None:
        """Perhaps."""
        if not self._lost():
            self._base.replace(key, data)

    def delete(self, key: str) -> None:
        """Perhaps."""
        if not self._lost():
            self._base.delete(key)


class Spoiled:
    """The damaged objects of one store."""

    def __init__(self) -> None:
        self.meant: dict[str, bytes] = {}
        """Key -> original bytes, for every object that was ever damaged."""
        self.misread: set[str] = set()
        """Objects that a process has read with wrong bytes. It cannot tell them from damaged ones."""

    def note(self, key: str, data: bytes) -> None:
        """Remember an object that is about to be damaged."""
        self.meant.setdefault(key, data)

    def of_epochs(self) -> bool:
        """Whether anything was ever damaged that an epoch may need. None needs the history."""
        return any(not key.startswith(HISTORY_PREFIX) for key in self.meant)

    def is_spoiled(self, store: ObjectStore, key: str) -> bool:
        """Whether the object's bytes are wrong now. A later put may have repaired it."""
        meant = self.meant.get(key)
        if meant is None:
            return False
        try:
            return store.get(key, size_max=1 << 40) != meant
        except ObjectMissing:
            return True
        except ObjectCorrupt:
            return True
