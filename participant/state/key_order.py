"""A sorted index of a keyed field's keys, for prefix scans. It is built on the first scan."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container, Iterable
from itertools import takewhile
from math import isqrt
from typing import Any, Final

import msgspec.inspect as shape

_CHANGED_MIN: Final = 64


def prefix_type(keys: shape.Type) -> type | tuple[()]:
    """Return the type that a prefix of such keys must have, or ``()`` if they do not support prefixes."""
    if isinstance(keys, shape.TupleType | shape.VarTupleType | shape.NamedTupleType):
        return tuple
    if isinstance(keys, shape.StrType):
        return str
    return bytes if isinstance(keys, shape.BytesType) else ()


class KeyOrder:
    """An immutable sorted list of keys, plus the set of keys added or removed since it was built.

    A blocking handler and the program may scan at the same time, so a scan changes nothing here.
    """

    __slots__ = ("changed", "keys")

    def __init__(self, keys: Iterable[Any]) -> None:
        self.keys = sorted(keys)
        self.changed: set[Any] = set()

    @property
    def outdated(self) -> bool:
        """Whether so many keys have changed since the last scan that the index is not worth keeping."""
        return len(self.changed) > len(self.keys) + _CHANGED_MIN

    def renewed(self, present: Container[Any]) -> KeyOrder:
        """This order, or a new one if merging the changes costs less than looking through them in each scan."""
        changed = self.changed
        if len(changed) <= isqrt(len(self.keys)) + _CHANGED_MIN:
            return self
        return KeyOrder([key for key in self.keys if key not in changed] + [key for key in changed if key in present])

    def with_prefix(self, prefix: Any, more: Iterable[Any]) -> list[Any]:  # noqa: ANN401 - of the keys' type
        """Return the sorted keys, from the index and `more`, that have the prefix. May include deleted keys."""

        def matches(key: Any) -> bool:  # noqa: ANN401 - a key
            return bool(key[: len(prefix)] == prefix)

        keys = self.keys
        later = map(keys.__getitem__, range(bisect_left(keys, prefix), len(keys)))
        return sorted(dict.fromkeys((*takewhile(matches, later), *filter(matches, (*self.changed, *more)))))
