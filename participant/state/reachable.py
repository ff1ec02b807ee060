"""Finds all parts of a state value that user code still holds, however deep they are. No I/O.

A decoded value is a tree, so a part with a second reference is held by something else. The tree is walked level by
level with iterators that run in C.
"""

from __future__ import annotations

import dataclasses
import enum
import gc
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from itertools import compress
from typing import Any, Final

import msgspec

from participant.state.encoding.models import is_pydantic
from participant.state.encoding.protobuf import is_protobuf
from participant.state.refcounts import UNSHARED, reference_counts
from protocol.values import arrays

_CONTAINERS: Final = (list, dict, set, tuple, deque)


def containers_among(objects: Sequence[Any], *, pickled: bool = False) -> list[Any]:
    """Return the objects that may change, or may have a part that does."""
    types = list(map(type, objects))
    wanted = {cls for cls in set(types) if _parts_reader(cls, pickled=pickled)}
    if not wanted:
        return []
    return list(compress(objects, map(wanted.__contains__, types)))


def reachable_from(objects: Sequence[Any], *, pickled: bool = False) -> list[Any]:
    """Return the containers among and inside these objects, each once."""
    found: dict[int, Any] = {}
    level = containers_among(objects, pickled=pickled)
    while new := {id(part): part for part in level if id(part) not in found}:
        found |= new
        level = _next_level(list(new.values()), pickled=pickled)
    return list(found.values())


def held_parts(level: list[Any], *, own: int, skipped: Collection[int], pickled: bool) -> tuple[list[Any], bool]:
    """Return the parts of a value that have a further reference, outermost first, and whether it is a tree.

    Args:
        level: The value alone, in a list. A variable of the caller would count as a reference.
        own: How many references its field has to it.
        skipped: The ids of parts that need no search.
        pickled: Whether plain objects are state. Otherwise they are unsaved, such as a client in an excluded field.
    """
    held: dict[int, Any] = {}
    is_tree = True
    while level:
        counts = reference_counts(level)
        expected = UNSHARED + own
        if max(counts) > expected:
            shared = {id(part): part for part in compress(level, map(expected.__lt__, counts))}
            # Every cycle is entered through a shared part, so only those need to be remembered.
            new = {key: part for key, part in shared.items() if key not in held}
            is_tree = is_tree and len(new) == len(shared)
            held |= new
            level = [*compress(level, map(expected.__ge__, counts)), *new.values()]
        level = _next_level(level, pickled=pickled)
        if skipped:
            level = [part for part in level if id(part) not in skipped]
        own = 1
    return list(held.values()), is_tree


def _next_level(level: list[Any], *, pickled: bool) -> list[Any]:
    types = list(map(type, level))
    readers = {cls: _parts_reader(cls, pickled=pickled) for cls in dict.fromkeys(types)}
    parts: list[Any] = []
    for reader in dict.fromkeys(filter(None, readers.values())):
        classes = {cls for cls in readers if readers[cls] is reader}
        parts += reader(*compress(level, map(classes.__contains__, types)))
    return containers_among(parts, pickled=pickled)


@lru_cache(1024)
def _parts_reader(cls: Any, *, pickled: bool) -> Callable[..., list[Any]] | None:  # noqa: ANN401 - any class
    """The function that lists what instances contain. None for scalars and for objects that are not state."""
    if issubclass(cls, type | enum.Enum | str | int | float):
        return None
    if issubclass(cls, msgspec.Struct):
        return gc.get_referents if cls.__struct_config__.gc else _struct_parts
    if is_pydantic(cls):
        return _model_parts
    if cls is bytearray or arrays.library_of(cls) or is_protobuf(cls):
        return _no_parts
    if issubclass(cls, _CONTAINERS) or dataclasses.is_dataclass(cls) or (pickled and _pickles_all_attributes(cls)):
        return gc.get_referents
    return None


def _pickles_all_attributes(cls: type) -> bool:
    hooks = ("__reduce__", "__reduce_ex__", "__getstate__")
    return cls.__module__ != "builtins" and all(getattr(cls, hook) is getattr(object, hook) for hook in hooks)


def _model_parts(*models: Any) -> list[Any]:  # noqa: ANN401 - pydantic's models
    return gc.get_referents(*map(vars, models), *[model.__pydantic_extra__ for model in models])


def _struct_parts(*structs: msgspec.Struct) -> list[Any]:
    return gc.get_referents(*map(msgspec.structs.astuple, structs))


def _no_parts(*_: object) -> list[Any]:
    return []
