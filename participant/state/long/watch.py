"""Tells whether objects were changed in place, without encoding them: all their parts must be the same objects as before."""

from __future__ import annotations

import dataclasses
import enum
import gc
from itertools import chain
from operator import is_
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.state.encoding.exact import LEAVES
from participant.state.encoding.models import is_pydantic

if TYPE_CHECKING:
    from collections.abc import Sequence

_IMMUTABLE: Final = frozenset(LEAVES.values()) - {bytearray}
_SIZED: Final = frozenset({list, dict, set})


def same_objects(one: Sequence[object], other: Sequence[object]) -> bool:
    """Whether both hold the very same objects. ``==`` would take True for 1."""
    return len(one) == len(other) and all(map(is_, one, other))


class Watch:
    """Remembers the parts of objects; made by `watch_of`."""

    __slots__ = ("_blind", "_dicts", "_holders", "_keys", "_parts", "_sized", "_sizes")

    def __init__(self, holders: list[Any] | None) -> None:
        self._blind = holders is None
        self._holders = holders or []
        self._parts = gc.get_referents(*self._holders)
        # The parts alone tell neither where one list ends and the next begins, nor keys that are text.
        self._sized = [each for each in self._holders if type(each) in _SIZED]
        self._sizes = list(map(len, self._sized))
        self._dicts = [each for each in self._sized if type(each) is dict]
        self._keys = list(chain.from_iterable(self._dicts))

    def unchanged(self) -> bool:
        """Whether it is certain that nothing has changed."""
        return (
            not self._blind
            and same_objects(gc.get_referents(*self._holders), self._parts)
            and list(map(len, self._sized)) == self._sizes
            and list(chain.from_iterable(self._dicts)) == self._keys
        )


def watch_of(objects: Sequence[object]) -> Watch | None:
    """Remember all that is inside these objects now. None: they cannot change."""
    holders = _holders(objects)
    return None if holders == [] else Watch(holders)


def _holders(level: Sequence[object]) -> list[Any] | None:
    """All objects that hold others. None: one of them can change unseen, as an array does."""
    found: dict[int, object] = {}
    while kinds := {cls for cls in set(map(type, level)) - _IMMUTABLE if not issubclass(cls, type | enum.Enum)}:
        if not all(map(_shows_its_parts, kinds)):
            return None
        new = {id(each): each for each in level if type(each) in kinds and id(each) not in found}
        found |= new
        attributes = [vars(each) for each in new.values() if type(each).__dictoffset__]
        level = [*attributes, *gc.get_referents(*new.values())]
    return [each for each in found.values() if type(each) is not tuple]


def _shows_its_parts(cls: type) -> bool:
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_config__.gc
    return cls in _SIZED or issubclass(cls, tuple | frozenset) or dataclasses.is_dataclass(cls) or is_pydantic(cls)
