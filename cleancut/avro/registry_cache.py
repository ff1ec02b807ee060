"""Caches what a schema registry returns, also if the program creates its function again for each record.

Ids are unique only within one registry. So two functions share results only if they have the same code and are bound to
the same values, as ``lambda schema_id: client.get(schema_id)`` is in each call of a route. Errors are not cached.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import dataclass, field
from functools import lru_cache, partial
from types import CellType, FunctionType
from typing import Any, Final

_ENTRIES_MAX: Final = 256
_DEPTH_MAX: Final = 3
"""Functions may be bound to functions, and to themselves."""


@dataclass(frozen=True)
class _Keyed:
    """Compared by its key. It keeps the value alive, so that no other object gets an `id` that the key contains."""

    key: Hashable
    value: Any = field(compare=False)


def _by_value(value: object) -> _Keyed:
    try:
        hash(value)
    except TypeError:
        return _Keyed(id(value), value)
    return _Keyed((type(value), value), value)


def _by_parts(value: object, depth: int = 0) -> _Keyed:
    parts: list[object]
    if depth == _DEPTH_MAX:
        return _by_value(value)
    if type(value) is partial:
        parts = [value.func, *value.args, *value.keywords, *value.keywords.values()]
    elif isinstance(value, FunctionType):
        parts = [value.__code__, value.__globals__, *map(_content_of, value.__closure__ or ())]
        parts += [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()]
    else:
        return _by_value(value)
    return _Keyed(tuple(_by_parts(part, depth + 1) for part in parts), value)


def _content_of(cell: CellType) -> object:
    try:
        return cell.cell_contents
    except ValueError:  # the variable has not been assigned
        return None


class RegistryCache[T]:
    """`fetch` gets a registry's function and an id, and is called once for each."""

    def __init__(self, fetch: Callable[[Any, int], T]) -> None:
        @lru_cache(_ENTRIES_MAX)
        def of_equivalent(registry: _Keyed, schema_id: int) -> T:
            return fetch(registry.value, schema_id)

        # One function is one registry, even if it assigns to the variables that it is bound to.
        @lru_cache(_ENTRIES_MAX)
        def of_same(registry: _Keyed, schema_id: int) -> T:
            return of_equivalent(_by_parts(registry.value), schema_id)

        self._of_same = of_same

    def get(self, registry: Callable[[int], object], schema_id: int) -> T:
        return self._of_same(_by_value(registry), schema_id)
