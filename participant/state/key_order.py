"""The keys of a keyed field in order, so that a scan costs about what it finds. Only a field that is scanned has them."""

from __future__ import annotations

from bisect import bisect_left
from itertools import takewhile
from math import isqrt
from typing import TYPE_CHECKING, Any, Final

import msgspec.inspect as shape

if TYPE_CHECKING:
    from collections.abc import Container, Iterable

_CHANGED_MIN: Final = 64


def prefix_type(keys: shape.Type) -> type | tuple[()]:
    """What a prefix of such keys must be an instance of; ``()``: they have no prefixes."""
    if isinstance(keys, shape.TupleType | shape.VarTupleType | shape.NamedTupleType):
        return tuple
    if isinstance(keys, shape.StrType):
        return str
    return bytes if isinstance(keys, shape.BytesType) else ()


class KeyOrder:
    """A sorted list that never changes, and the keys that came or went since.

    A blocking handler and the program may scan at the same time, so a scan changes nothing here.
    """

    __slots__ = ("changed", "keys")

    def __init__(self, keys: Iterable[Any]) -> None:
        self.keys = sorted(keys)
        self.changed: set[Any] = set()

    @property
    def outdated(self) -> bool:
        """So much has changed without a scan that it is not worth keeping."""
        return len(self.changed) > len(self.keys) + _CHANGED_MIN

    def renewed(self, present: Container[Any]) -> KeyOrder:
        """This order, or a new one if merging the changes costs less than looking through them in each scan."""
        changed = self.changed
        if len(changed) <= isqrt(len(self.keys)) + _CHANGED_MIN:
            return self
        return KeyOrder([key for key in self.keys if key not in changed] + [key for key in changed if key in present])

    def with_prefix(self, prefix: Any, more: Iterable[Any]) -> list[Any]:  # noqa: ANN401 - of the keys' type
        """These keys and `more`, as far as they begin with the prefix, in order. Some of them may have gone."""

        def fits(key: Any) -> bool:  # noqa: ANN401 - a key
            return bool(key[: len(prefix)] == prefix)

        keys = self.keys
        later = map(keys.__getitem__, range(bisect_left(keys, prefix), len(keys)))
        return sorted(dict.fromkeys((*takewhile(fits, later), *filter(fits, (*self.changed, *more)))))
