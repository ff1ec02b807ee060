"""Finds an enum member where ``Any`` is declared, which is refused in state, messages and results.

Such a member comes back as its value. It still compares equal, but ``is`` and ``.name`` stop working after the turn.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from enum import Enum
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from msgspec import Struct, structs
from msgspec import inspect as shape

from protocol.errors import Unsavable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from participant.state.encoding.exact import Difference

    Describe: TypeAlias = Callable[[Any], shape.Type]
    """Returns the shape of an annotation."""

_PROBLEM: Final = "under Any it would come back as its plain value. Declare its type, or store its .value"
_REFUSES: Final = ContextVar("cleancut refuses untyped enums", default=False)
"""Not an attribute of a schema, since Cleancut's own values and a framework's share those, and are not checked."""


class UntypedEnum(Unsavable):
    """The value can be encoded, but an enum member in it would lose its class."""


@contextmanager
def refusing_enums() -> Iterator[None]:
    """Enable `check_enums` for everything that this block encodes."""
    with _REFUSES.set(True):
        yield


def check_enums(value: object, info: shape.Type, converted: list[Difference], agent: str, described: Describe) -> None:
    """Inside `refusing_enums`, raise `UntypedEnum` if one of a value's `converted` parts is an enum under ``Any``."""
    if not _REFUSES.get():
        return
    untyped = set(map(id, _untyped_enums(value, info, described)))
    for path, part, _ in converted:
        if id(part) in untyped:
            raise UntypedEnum(agent, path, type(part).__qualname__, _PROBLEM)


def check_all_parts(value: object, info: shape.Type, agent: str, path: str, described: Describe) -> None:
    """Like `check_enums`, for a value whose converted parts are not known."""
    if _REFUSES.get() and (member := next(_untyped_enums(value, info, described), None)) is not None:
        raise UntypedEnum(agent, f"a part of {path}", type(member).__qualname__, _PROBLEM)


def enum_values(value: Any) -> tuple[str, ...]:  # noqa: ANN401 - any value that can be encoded
    """The values of all enum members in a value, as text. The sender of an answer does not know its declared type."""
    if isinstance(value, Enum):
        return (str(value.value),)
    parts: list[object] = []
    if isinstance(value, dict):
        parts = [*value, *value.values()]
    elif isinstance(value, list | tuple | set | frozenset):
        parts = [*value]
    elif isinstance(value, Struct):
        parts = [*structs.astuple(value)]
    elif dataclasses.is_dataclass(value):
        parts = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    elif hasattr(value, "__pydantic_fields_set__"):
        fields = type(value).model_fields
        parts = [part for name, part in value if not (name in fields and fields[name].exclude)]
    return tuple(text for part in parts for text in enum_values(part))


def check_enums_arrive(sent: Sequence[str], received: object, label: str) -> None:
    """Raise `UntypedEnum` if a decoded value lacks one of the `enum_values` of its original."""
    if lost := Counter(sent) - Counter(enum_values(received)):
        raise UntypedEnum("", f"{next(iter(lost))!r:.60} in the {label}", "Enum", _PROBLEM)


def _untyped_enums(value: object, info: shape.Type, described: Describe) -> Iterator[Enum]:
    if isinstance(value, Enum) and isinstance(info, shape.AnyType):
        yield value
    for part, declared in _typed_parts(value, info, described):
        yield from _untyped_enums(part, declared, described)


def _typed_parts(value: Any, info: shape.Type, described: Describe) -> Iterator[tuple[object, shape.Type]]:  # noqa: ANN401 - any state
    """Yield the parts of a value with their declared types. A member of a union that does not fit yields none."""
    match info, value:
        case shape.Metadata(type=inner), _:
            yield value, inner
        case shape.UnionType(types=members), _:
            yield from ((value, member) for member in members)
        case shape.AnyType(), list():
            yield from ((item, info) for item in value)
        case shape.AnyType(), dict():
            yield value, shape.DictType(info, info)
        case shape.CollectionType(item_type=item_type), list() | tuple() | set() | frozenset():
            yield from ((item, item_type) for item in value)
        case shape.TupleType(item_types=item_types), tuple():
            yield from zip(value, item_types, strict=False)
        case shape.DictType(key_type=key_type, value_type=value_type), dict():
            yield from ((key, key_type) for key in value)
            yield from ((item, value_type) for item in value.values())
        case shape.TypedDictType(fields=fields), dict():
            yield from ((value[field.name], field.type) for field in fields if field.name in value)
        case shape.StructType(fields=fields) | shape.DataclassType(fields=fields) | shape.NamedTupleType(
            fields=fields
        ), _:
            yield from ((getattr(value, field.name), field.type) for field in fields if hasattr(value, field.name))
        case shape.CustomType(), _ if hasattr(value, "__pydantic_fields_set__"):
            yield value.model_extra, shape.AnyType()
            for name, field in type(value).model_fields.items():
                with suppress(TypeError):  # a type that only pydantic knows
                    yield getattr(value, name, None), described(field.annotation)
        case _:
            return
