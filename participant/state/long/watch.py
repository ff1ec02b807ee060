"""Tells whether objects were changed in place, without encoding them: all their parts must be the same objects as before."""

from __future__ import annotations

import dataclasses
import enum
import gc
from functools import lru_cache, partial
from itertools import chain, islice, repeat
from operator import is_, length_hint
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import msgspec

from participant.state.encoding.exact import LEAVES
from participant.state.encoding.models import is_pydantic
from protocol.values import arrays

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

_IMMUTABLE: Final = frozenset(LEAVES.values()) - {bytearray}
_SIZED: Final = frozenset({list, dict, set})
NEAR_MAX: Final = 16
"""So many objects of a value are looked at where the look must be quick."""
_SHORT_MAX: Final = 256
_FIRST_LOOKS: Final = 8
_PIECE_BYTES: Final = 65_536
_PIECES_MAX: Final = 64


def same_objects(one: Sequence[object], other: Sequence[object]) -> bool:
    """Whether both hold the very same objects. ``==`` would take True for 1."""
    return len(one) == len(other) and all(map(is_, one, other))


class Watch:
    """Remembers the parts of objects; made by `watch_of` or `quick_watch`. Of those in `long` it remembers only the length."""

    __slots__ = ("_blind", "_dicts", "_holders", "_keys", "_parts", "_sized", "_sizes", "also")

    def __init__(self, holders: list[Any] | None, long: Sequence[Any] = ()) -> None:
        self._blind = holders is None
        self._holders = holders or []
        self._parts = gc.get_referents(*self._holders)
        # The parts alone tell neither where one list ends and the next begins, nor keys that are text.
        self._sized: list[Any] = [*long]
        self._dicts: list[Any] = []
        for each in self._holders:
            if type(each) in _SIZED:
                self._sized.append(each)
                if type(each) is dict:
                    self._dicts.append(each)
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
    """Remember all that is inside these objects now. None: they cannot change."""
    holders = _holders(objects)
    return None if holders == [] else Watch(holders)


def is_sampled(count: int) -> bool:
    """Whether to take a costly look this time, from 1: the first eight times, then the 16th, the 32nd and so on."""
    return count <= _FIRST_LOOKS or not count & (count - 1)


def quick_watch(value: object, *, with_arrays: bool = False) -> Watch:
    """A watch whose cost does not grow with the value. It sees the top and the newest items, and may miss other changes."""
    if type(value) is list and len(value) <= _SHORT_MAX and _IMMUTABLE.issuperset(map(type, value[-NEAR_MAX:])):
        return Watch([value])  # as below, for the most common value
    found = [value]
    for each in found:
        if len(found) >= NEAR_MAX:
            break
        found += inner_holders(each)
    # Attributes of an object are in a dict of their own, once somebody has asked for it.
    found += [vars(each) for each in found if type(each).__dictoffset__]
    long = [each for each in found if type(each) in _SIZED and length_hint(each) > _SHORT_MAX]
    watch = Watch([each for each in found if not any(map(is_, long, repeat(each)))] if long else found, long)
    if with_arrays:
        watch.also = [partial(_has_digest, each, _digest(each)) for each in found if arrays.library_of(type(each))]
    return watch


def _has_digest(array: object, digest: int) -> bool:
    return _digest(array) == digest


def _digest(array: object) -> int:
    """Of the elements, or of pieces all over a large array."""
    try:
        elements = arrays.parts(array)[1]
    except (TypeError, RuntimeError):
        return 0
    stride = max(_PIECE_BYTES, len(elements) // _PIECES_MAX)
    return hash(tuple(crc32(elements[at : at + _PIECE_BYTES]) for at in range(0, len(elements), stride)))


def inner_holders(holder: Any, *, items: bool = True) -> list[Any]:  # noqa: ANN401 - any value
    """The lists, dicts, records and arrays directly inside one, its newest first. Without `items`, only those of a record."""
    cls = type(holder)
    parts: Iterable[object]
    if cls is list or cls is dict:
        parts = list(islice(reversed(holder.values() if cls is dict else holder), NEAR_MAX if items else 0))
    elif cls is set or cls is frozenset:
        return []
    else:
        parts = list(vars(holder).values()) if cls.__dictoffset__ else gc.get_referents(holder)
    return [each for each in parts if type(each) not in _IMMUTABLE and _known_to_show(type(each))]


def _holders(level: Sequence[object]) -> list[Any] | None:
    """All objects that hold others. None: one of them can change unseen, as an array does."""
    found: dict[int, object] = {}
    while kinds := {cls for cls in set(map(type, level)) - _IMMUTABLE if _may_change(cls)}:
        if not all(map(_shows_its_parts, kinds)):
            return None
        new = {id(each): each for each in level if type(each) in kinds and id(each) not in found}
        found |= new
        attributes = [vars(each) for each in new.values() if type(each).__dictoffset__]
        level = [*attributes, *gc.get_referents(*new.values())]
    return [each for each in found.values() if type(each) is not tuple]


def _may_change(cls: type) -> bool:
    """``object.__setattr__`` changes even a frozen record. A class of Cleancut's own can say that nobody does that to it."""
    return not issubclass(cls, type | enum.Enum) and "__cleancut_unchanging__" not in vars(cls)


def _shows_its_parts(cls: type) -> bool:
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_config__.gc
    return cls in _SIZED or issubclass(cls, tuple | frozenset) or dataclasses.is_dataclass(cls) or is_pydantic(cls)


_known_to_show: Final[Callable[[type], bool]] = lru_cache(1024)(
    lambda cls: _shows_its_parts(cls) or bool(arrays.library_of(cls))
)
