"""Formats a *table*, a large container of plain data, as one text.

Digesting and watching each of its rows separately would block the event loop for many seconds.
"""

# ruff: noqa: ANN401 - any plain data

from __future__ import annotations

from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from types import NoneType
from typing import Any, Final
from uuid import UUID

from cleancut.adapters import pinned
from cleancut.adapters.identity.parts import Parts, Shape, parts_of, shape_of

ROWS_MIN: Final = 1_000
"""Stored digests depend on this."""
_DEPTH_MAX: Final = 8
"""Stops at a cycle."""
_LITERALS: Final = frozenset({str, int, float, bool, bytes, NoneType, Decimal, UUID, date})
_CONTAINERS: Final = (Shape.SEQUENCE, Shape.SET, Shape.MAPPING)


def table_text(shape: Shape, rows: Parts) -> str | None:
    """Return a text that is equal for equal tables, or None if these are not the parts of a table."""
    if shape not in _CONTAINERS or len(rows) < ROWS_MIN:
        return None
    try:
        return shape.name + _entries(rows, _DEPTH_MAX)
    except ValueError:
        return None


def _entries(parts: Parts, depth: int) -> str:
    return ",".join(sorted([f"{_text(key, depth)}={_text(part, depth)}" for key, part in parts.items()]))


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
    if shape in _CONTAINERS or shape is Shape.RECORD:
        return f"{cls.__name__}({_entries(parts_of(value), depth - 1)})"
    raise ValueError("not plain data")
