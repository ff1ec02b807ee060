"""Describes an agent class's fields as plain data, so that a process without the class can compare their values."""

# No postponed annotations here: msgspec would compile each of them at every start.

from typing import Final, Literal, TypeAlias

import msgspec

TypeName: TypeAlias = Literal[
    "any",
    "bool",
    "number",
    "text",
    "bytes",
    "date",
    "datetime",
    "time",
    "duration",
    "uuid",
    "enum",
    "list",
    "set",
    "map",
    "record",
    "opaque",
    "keyed",
]
NIL: Final = b"\xc0"
"""None in msgpack."""


class FieldType(msgspec.Struct, frozen=True, omit_defaults=True):
    """A field of an agent, or a part of its value."""

    name: TypeName = "any"
    default: bytes | None = NIL
    """msgpack of the value that it has if none was saved. None: only the class knows it."""
    fields: "dict[str, FieldType]" = {}
    """Those of a record, by their names in Python."""
    item: "FieldType | None" = None
    """The values of a list or a map."""
    choices: dict[str, str | int | None] = {}
    """The values of an enum, by name."""
    saved_as: str | int | None = None
    """Its key or position in its record, if that is not its name."""


class DeclaredState(msgspec.Struct, frozen=True):
    """The state of a kind, as one version of the code declares it."""

    version: int
    fields: dict[str, FieldType]
