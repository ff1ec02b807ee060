"""Detects in-place changes to agent state without encoding it, by checking that containers hold the same objects."""

from __future__ import annotations

import dataclasses
import enum
import gc
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache, partial
from itertools import chain, islice, repeat
from operator import is_, length_hint
from typing import Any, Final
from zlib import crc32

import msgspec

from participant.state.encoding.exact import LEAVES
from participant.state.encoding.models import is_pydantic
from protocol.values import arrays

_IMMUTABLE: Final = frozenset(LEAVES.values()) - {bytearray}
_SIZED: Final = frozenset({list, dict, set})
NEAR_MAX: Final = 16
"""Maximum objects that a quick check inspects."""
_SHORT_MAX: Final = 256
_FIRST_LOOKS: Final = 8
_PIECE_BYTES: Final = 65_536
_PIECES_MAX: Final = 64


def same_objects(one: Sequence[object], other: Sequence[object]) -> bool:
    """Whether two sequences hold identical objects. ``==`` would equate True with 1."""
    return len(one) == len(other) and all(map(is_, one, other, strict=False))


class Watch:
    """A shallow snapshot of containers (`holders`). For those in `long`, only the length is recorded.

    If `holders` is None, changes cannot be observed and `unchanged` is always False.
    """

    __slots__ = ("_blind", "_dicts", "_holders", "_keys", "_parts", "_sized", "_sizes", "also")

    def __init__(self, holders: list[Any] | None, long: Sequence[Any] = ()) -> None:
        self._blind = holders is None
        self._holders = holders or []
        self._parts = gc.get_referents(*self._holders)
        # `gc.get_referents` shows neither the boundaries between containers nor string keys, so record those too.
        self._sized: list[Any] = [*long]
        self._dicts: list[Any] = []
        for holder in self._holders:
            if type(holder) in _SIZED:
                self._sized.append(holder)
                if type(holder) is dict:
                    self._dicts.append(holder)
        self._sizes = list(map(len, self._sized))
        self._keys = list(chain.from_iterable(self._dicts)) if self._dicts else []
        self.also: list[Callable[[], bool]] = []
        """Further checks, which cost more."""

    def unchanged(self) -> bool:
        """Whether it is certain that nothing has changed."""
        return (
            not self._blind
            and same_objects(gc.get_referents(*self._holders), self._parts)
            and list(map(len, self._sized)) == self._sizes
            and (not self._dicts or list(chain.from_iterable(self._dicts)) == self._keys)
            and (not self.also or all(check() for check in self.also))
        )


def watch_of(objects: Sequence[object]) -> Watch | None:
    """Watch everything reachable from these objects. Return None if it is all immutable."""
    holders = _holders(objects)
    return None if holders == [] else Watch(holders)


def is_sampled(count: int) -> bool:
    """Whether to run an expensive check on this occurrence: the first eight, then the 16th, the 32nd and so on."""
    return count <= _FIRST_LOOKS or not count & (count - 1)


def quick_watch(value: object, *, with_arrays: bool = False) -> Watch:
    """Create a constant-cost watch of the top level and the newest items. It may miss other changes."""
    if type(value) is list and len(value) <= _SHORT_MAX and _IMMUTABLE.issuperset(map(type, value[-NEAR_MAX:])):
        return Watch([value])  # fast path for the most common case
    holders = [value]
    for holder in holders:
        if len(holders) >= NEAR_MAX:
            break
        holders += inner_holders(holder)
    # Once `__dict__` has been accessed, an object's attributes live in that separate dict.
    holders += [vars(holder) for holder in holders if type(holder).__dictoffset__]
    long = [holder for holder in holders if type(holder) in _SIZED and length_hint(holder) > _SHORT_MAX]
    watch = Watch([holder for holder in holders if not any(map(is_, long, repeat(holder)))] if long else holders, long)
    if with_arrays:
        watch.also = [
            partial(_has_digest, holder, _digest(holder)) for holder in holders if arrays.library_of(type(holder))
        ]
    return watch


def _has_digest(array: object, digest: int) -> bool:
    return _digest(array) == digest


def _digest(array: object) -> int:
    """Hash an array's elements, or evenly spaced samples of a large array."""
    try:
        elements = arrays.parts(array)[1]
    except TypeError, RuntimeError:
        return 0
    stride = max(_PIECE_BYTES, len(elements) // _PIECES_MAX)
    return hash(tuple(crc32(elements[at : at + _PIECE_BYTES]) for at in range(0, len(elements), stride)))


def inner_holders(holder: Any, *, items: bool = True) -> list[Any]:  # noqa: ANN401 - any value
    """Return the containers, records and arrays directly inside `holder`.

    For a list or dict, only the newest items are considered, and none unless `items` is set.
    """
    cls = type(holder)
    parts: Iterable[object]
    if cls is list or cls is dict:
        parts = list(islice(reversed(holder.values() if cls is dict else holder), NEAR_MAX if items else 0))
    elif cls is set or cls is frozenset:
        return []
    else:
        parts = list(vars(holder).values()) if cls.__dictoffset__ else gc.get_referents(holder)
    return [part for part in parts if type(part) not in _IMMUTABLE and _known_to_show(type(part))]


def _holders(level: Sequence[object]) -> list[Any] | None:
    """Return all reachable containers, or None if one can change undetectably, as an array can."""
    holders: dict[int, object] = {}
    while kinds := {cls for cls in set(map(type, level)) - _IMMUTABLE if _may_change(cls)}:
        if not all(map(_shows_its_parts, kinds)):
            return None
        new = {id(part): part for part in level if type(part) in kinds and id(part) not in holders}
        holders |= new
        attributes = [vars(holder) for holder in new.values() if type(holder).__dictoffset__]
        level = [*attributes, *gc.get_referents(*new.values())]
    return [holder for holder in holders.values() if type(holder) is not tuple]


def _may_change(cls: type) -> bool:
    """Whether instances may mutate. Even frozen records can, via ``object.__setattr__``, unless the class opts out."""
    return not issubclass(cls, type | enum.Enum) and "__cleancut_unchanging__" not in vars(cls)


def _shows_its_parts(cls: type) -> bool:
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_config__.gc
    return cls in _SIZED or issubclass(cls, tuple | frozenset) or dataclasses.is_dataclass(cls) or is_pydantic(cls)


_known_to_show: Final[Callable[[type], bool]] = lru_cache(1024)(
    lambda cls: _shows_its_parts(cls) or bool(arrays.library_of(cls))
)
