"""The structure of a message type as plain data, so that a worker can tell what *other* code would read. No I/O.

A shape is a graph of nodes that refer to each other by index, because types may be recursive. It describes structure
only: validators and constraints are not part of it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import repeat
from typing import Any, Final, Literal, TypeAlias

import msgspec

from participant.state.encoding.fingerprints import fingerprint
from participant.state.encoding.model_fields import TYPE, VALUE
from participant.state.encoding.protobuf import packed_varints, wire_fields

_SCALAR_TYPES: Final[dict[str, tuple[type, ...]]] = {
    "none": (type(None),),
    "bool": (bool,),
    "int": (int,),
    "float": (float, int),
    "str": (str,),
}


class Field(msgspec.Struct, frozen=True, array_like=True):
    """One field of a record."""

    names: tuple[str, ...]
    """Its name, followed by its aliases. The last alias of a protobuf field is its number."""
    node: int
    required: bool
    default: bytes = b""
    """The `fingerprint` of its default; empty if it has no constant default."""


class Node(msgspec.Struct, frozen=True, omit_defaults=True):
    """One type inside a shape. A ``scalar``, such as a date, has several encodings. A ``tuple`` is positional."""

    kind: Literal[
        "any",
        "none",
        "bool",
        "int",
        "float",
        "str",
        "scalar",
        "enum",
        "list",
        "map",
        "union",
        "record",
        "tuple",
        "protobuf",
    ]
    children: tuple[int, ...] = ()
    """The item type of a list or map, or the members of a union."""
    fields: tuple[Field, ...] = ()
    values: tuple[bytes, ...] = ()
    """The `fingerprint` of each value of an enum."""
    name: str = ""
    """The class name of a nested record. A member of a union is written with it."""


Shape: TypeAlias = tuple[Node, ...]
"""The message type itself is the first node."""

FieldsRead: TypeAlias = dict[tuple[int, str | int], tuple[Field, object]]
"""Maps a position in decoded data (the ``id`` of a container, and a key) to the field that reads it, and its value."""


def fields_read(shape: Shape, data: object) -> FieldsRead | None:
    """The fields of decoded msgpack or JSON that code with this shape reads; None if the data does not match it."""
    return _Reader(shape).read(0, data)


def unknown_protobuf_fields(shape: Shape, data: object) -> list[str]:
    """The paths of the protobuf fields and enum values in decoded msgpack that this shape lacks."""
    reader = _Reader(shape)
    reader.read(0, data)
    return reader.unknown_protobuf_fields


def is_default(field: Field, value: object) -> bool:
    """Whether leaving this value out would mean the same to the code that has the field."""
    return bool(field.default) and fingerprint(value) == field.default


class _Reader:
    def __init__(self, shape: Shape) -> None:
        self._shape = shape
        self.unknown_protobuf_fields: list[str] = []
        # Without this cache, nested unions would take exponential time.
        self._results: dict[tuple[int, int], FieldsRead | None] = {}

    def read(self, index: int, data: object) -> FieldsRead | None:
        key = (index, id(data))
        if key not in self._results:
            self._results[key] = None  # ends the recursion in a union that contains itself
            self._results[key] = self._read_node(self._shape[index], data)
        return self._results[key]

    def _read_node(self, node: Node, data: object) -> FieldsRead | None:
        match node.kind, data:
            case "any", _:
                return {}
            case "union", _:
                return self._read_union(node, data)
            case "list", list(items):
                return self._read_all(zip(repeat(node.children[0]), items))
            case "map", dict(entries):
                return self._read_all(zip(repeat(node.children[0]), entries.values()))
            case "protobuf", {"protobuf": str(), "data": bytes(serialized)}:
                return {(id(data), path): (field, None) for path, field in self._read_protobuf(node, serialized, "")}
            case "protobuf", _:
                # Protobuf refuses JSON with an unknown field, so code that can decode it has read all of it.
                fits = True
            case ("record", dict()) | ("tuple", list()):
                return self._read_record(node, data)
            case _, dict() | list():
                return None
            case "enum", _:
                fits = fingerprint(data) in node.values
            case _:
                fits = node.kind == "scalar" or type(data) in _SCALAR_TYPES.get(node.kind, ())
        return {} if fits else None

    def _read_protobuf(self, node: Node, data: bytes, prefix: str) -> Iterator[tuple[str, Field]]:
        """The known fields and enum values, by their numeric paths. Protobuf serializes only fields that are set."""
        by_number = {int(field.names[-1]): field for field in node.fields}
        for number, value in wire_fields(data):
            path = f"{prefix}{number}"
            field = by_number.get(number)
            if field is None:
                self.unknown_protobuf_fields.append(path)
                continue
            yield path, field
            inner = self._shape[field.node]
            if inner.kind == "protobuf" and isinstance(value, bytes):
                yield from self._read_protobuf(inner, value, f"{path}.")
            elif inner.kind == "enum":
                for member in packed_varints(value) if isinstance(value, bytes) else (value,):
                    if fingerprint(member) in inner.values:
                        yield f"{path}={member}", field
                    else:
                        self.unknown_protobuf_fields.append(f"{path}={member}")

    def _read_all(self, parts: Iterable[tuple[int, object]]) -> FieldsRead | None:
        found: FieldsRead = {}
        for index, data in parts:
            inside = self.read(index, data)
            if inside is None:
                return None
            found.update(inside)
        return found

    def _read_union(self, node: Node, data: object) -> FieldsRead | None:
        if isinstance(data, dict) and TYPE in data:
            data = data.get(VALUE, data)
        results = [self.read(member, data) for member in node.children]
        return max((result for result in results if result is not None), key=len, default=None)

    def _read_record(self, node: Node, data: Any) -> FieldsRead | None:  # noqa: ANN401 - a dict or a list
        if node.kind == "record" and node.name and data.get(TYPE, node.name) != node.name:
            return None
        found: FieldsRead = {}
        for position, field in enumerate(node.fields):
            key: str | int | None
            if node.kind == "tuple":
                key = position if position < len(data) else None
            else:
                key = next((name for name in field.names if name in data), None)
            if key is not None:
                found[id(data), key] = (field, data[key])
            elif field.required:
                return None
        inside = self._read_all((field.node, value) for field, value in found.values())
        return None if inside is None else found | inside
