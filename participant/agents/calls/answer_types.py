"""Encodes a handler's return value together with its type, so that the caller can decode it. No I/O.

An answer names its type as a JSON tree: ``["list", ["Receipt"]]``. The caller resolves these names among classes that
it has already loaded. A name never causes an import.
"""

from __future__ import annotations

import collections.abc
import contextlib
import datetime
import decimal
import inspect
import json
import sys
import types
import typing
import uuid  # noqa: TID251 - only the type
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from typing import Any, Final, get_args, get_origin

from participant.agents.messaging.message_types import class_of, is_message_type, named
from participant.agents.messaging.redefinition import newest
from participant.agents.messaging.type_arguments import with_arguments
from participant.state.encoding.message_id import PrintedId
from participant.state.encoding.records import holds_choice
from participant.state.encoding.schema import PLAIN_TYPES, Schema
from participant.state.encoding.untyped_enums import refusing_enums
from protocol.errors import Unsavable

_CLASSES: Final = (
    *(types.NoneType, bool, int, float, str, bytes, bytearray, object, list, tuple, dict, set, frozenset),
    *(datetime.datetime, datetime.date, datetime.time, datetime.timedelta, decimal.Decimal, uuid.UUID),
    *(collections.abc.Sequence, collections.abc.Mapping, collections.abc.Set),
)
_SCALARS: Final = (*PLAIN_TYPES, types.NoneType)
_STANDARD: Final[dict[str, Any]] = {"Any": Any, "Union": typing.Union, "...": ...} | {
    cls.__name__: cls for cls in _CLASSES
}


@lru_cache(1024)
def returned_by(function: Callable[..., Any]) -> Any:  # noqa: ANN401 - a type form
    """The return annotation of a handler; `Any` if it has none, or its names are not known at run time."""
    function = inspect.unwrap(function)
    holder = types.SimpleNamespace(__annotations__={"return": function.__annotations__.get("return", Any)})
    try:
        return typing.get_type_hints(holder, getattr(function, "__globals__", {}))["return"]
    except NameError, AttributeError:
        return Any


def encode_answer(value: object, declared: Any, agent: str, *, refuses_enums: bool = False) -> tuple[str, bytes]:  # noqa: ANN401 - a type form
    """The name of a value's type, and its encoding.

    Raises:
        Unsavable: The value would not survive a round trip unchanged.
    """
    is_scalar = type(value) is declared and declared in _SCALARS
    if is_scalar:
        return _name_of(declared), schema_of(declared).encode(value, agent, "answer")
    if refuses_enums:
        with refusing_enums():
            return encode_answer(value, declared, agent)
    if type(value) is PrintedId:
        value = bytes(value)
    if is_message_type(type(value)):
        if class_of(declared) is not type(value):
            declared = with_arguments(value)  # a subclass, or one of a union
    elif declared is Any or not _has_schema(declared):
        declared = type(value) if _has_schema(type(value)) else Any
    elif _has_choice(declared):
        # A caller need not know the members of a union to read an answer that holds none of their classes.
        with contextlib.suppress(Unsavable):
            return encode_answer(value, Any, agent)
    return _name_of(declared), schema_of(declared).encode(value, agent, "answer")


@lru_cache(1024)
def _has_choice(declared: Any) -> bool:  # noqa: ANN401 - a type form
    return holds_choice(schema_of(declared).info)


@lru_cache(1024)
def schema_of(declared: Any) -> Schema:  # noqa: ANN401 - a type form
    """Raises `TypeError` if values of this type cannot be saved."""
    return Schema(declared)


def _has_schema(declared: Any) -> bool:  # noqa: ANN401 - a type form
    try:
        schema_of(declared)
    except TypeError:
        return False
    return True


@lru_cache(1024)
def _name_of(declared: Any) -> str:  # noqa: ANN401 - a type form
    return json.dumps(_tree(declared), separators=(",", ":"))


def _tree(declared: Any) -> list[Any]:  # noqa: ANN401 - a type form
    origin = get_origin(declared)
    arguments = get_args(declared)
    if declared is ... or declared is None:
        return ["NoneType" if declared is None else "..."]
    if isinstance(declared, typing.NewType):
        return _tree(declared.__supertype__)
    if origin is typing.Literal:
        return ["Union", *(_tree(type(literal)) for literal in arguments)]
    if origin in {typing.Union, types.UnionType}:
        return ["Union", *map(_tree, arguments)]
    cls = origin or declared
    return [named(cls)[0] if isinstance(cls, type) else cls.__name__, *map(_tree, arguments)]


def type_named(name: str, returned: Iterable[Any], modules: Iterable[str]) -> Any:  # noqa: ANN401 - a type form
    """The type that an answer names.

    Args:
        name: From `encode_answer`.
        returned: Return annotations of the handlers that may have answered. Their classes come first.
        modules: Loaded modules whose classes come next.

    Raises:
        KeyError: With the name of a class that is not known.
    """
    candidates = [part for annotation in returned for part in _parts(annotation)]
    candidates += (member for module in modules for member in getattr(sys.modules.get(module), "__dict__", {}).values())
    known = dict(_STANDARD)
    for cls in candidates:
        if isinstance(cls, type):
            for alias in (named(cls)[0], *named(cls)[2]):
                known.setdefault(alias, cls)
        elif type(cls).__name__ == "TypeAliasType":
            known.setdefault(cls.__name__, cls)

    def build(tree: list[Any]) -> Any:  # noqa: ANN401 - a type form
        head, *arguments = tree
        return known[head][tuple(map(build, arguments))] if arguments else known[head]

    return build(json.loads(name))


def as_defined_now(declared: Any) -> Any:  # noqa: ANN401 - a type form
    """A type from `type_named`, with the newest definition of each of its classes."""
    if isinstance(declared, type):
        return declared if declared in PLAIN_TYPES else newest(declared)
    before = get_origin(declared), *get_args(declared)
    if before[0] is None:
        return declared
    now = tuple(map(as_defined_now, before))
    return declared if now == before else now[0][now[1:]]


def _parts(declared: Any) -> Iterator[Any]:  # noqa: ANN401 - a type form
    cls = class_of(declared)
    yield cls
    for nested in (*get_args(declared), *(type.__subclasses__(cls) if is_message_type(cls) else ())):
        yield from _parts(nested)
