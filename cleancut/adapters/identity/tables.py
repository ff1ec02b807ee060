"""Formats a *table*, a large container of plain data, as one text.

Digesting and watching each of its rows separately would block the event loop for many seconds.
"""

# ruff: noqa: ANN401 - any plain data

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import NoneType
from typing import Any, Final
from uuid import UUID

from cleancut.adapters import pinned
from cleancut.adapters.identity.parts import Parts, Shape, defaults_of, parts_of, shape_of

ROWS_MIN: Final = 1_000
"""Stored digests depend on this."""
_DEPTH_MAX: Final = 8
"""Stops at a cycle."""
_LITERALS: Final = frozenset({str, int, float, bool, bytes, NoneType, Decimal, UUID, date})
_CONTAINERS: Final = (Shape.SEQUENCE, Shape.SET, Shape.MAPPING)
_MARK: Final = "\0"
"""Encloses a field at its default, so that one pass gives both texts. `repr` escapes this character in values."""
_MARKED_FIELD: Final = re.compile(",\0[^\0]*\0|(?:\0[^\0]*\0,?)+")
"""Matches such fields with one of the commas beside each."""


def table_texts(shape: Shape, rows: Parts) -> tuple[str, str] | None:
    """Return a table's text, with and without the fields at their defaults. None if these are not a table's parts."""
    if shape not in _CONTAINERS or len(rows) < ROWS_MIN:
        return None
    try:
        text = shape.name + _entries(rows, _DEPTH_MAX)
    except ValueError:
        return None
    return text.replace(_MARK, ""), _MARKED_FIELD.sub("", text)


def _entries(parts: Parts, depth: int) -> str:
    return ",".join(sorted([f"{_text(key, depth)}={_text(part, depth)}" for key, part in parts.items()]))


def _fields(record: object, depth: int) -> str:
    cls: Any = type(record)
    defaults = _default_texts(cls)
    fields = sorted([f"{name!r}={_text(part, depth)}" for name, part in parts_of(record).items()])
    return ",".join([f"{_MARK}{field}{_MARK}" if field in defaults else field for field in fields])


@lru_cache(1024)
def _default_texts(cls: type) -> set[str]:
    texts = set()
    for name, default in defaults_of(cls).items():
        with suppress(ValueError):  # no field of a table can have this value
            texts.add(f"{name!r}={_text(default, 1)}")
    return {text for text in texts if _MARK not in text}


def _text(value: Any, depth: int) -> str:
    cls = type(value)
    if cls in _LITERALS:
        return repr(value)
    if cls is datetime or issubclass(cls, Enum):
        return f"{cls.__name__}({str(value)!r})"
    shape = shape_of(value)
    # A system prompt may count by its name, which only the digester knows.
    if not depth or (shape in _CONTAINERS and pinned.is_system_message(value)):
        raise ValueError("not plain data")
    if shape is Shape.SEQUENCE:
        return f"[{','.join([_text(item, depth - 1) for item in value])}]"
    if shape is Shape.RECORD:
        return f"{cls.__name__}({_fields(value, depth - 1)})"
    if shape in _CONTAINERS:
        return f"{cls.__name__}({_entries(parts_of(value), depth - 1)})"
    raise ValueError("not plain data")
