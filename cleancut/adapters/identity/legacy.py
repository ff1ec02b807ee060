"""The partial digests of release 0.3.0, by which the turns that it began find their records. Do not change them."""

# ruff: noqa: ANN401 - the input of any run

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping
from dataclasses import is_dataclass
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import islice
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any, Final, cast
from uuid import UUID

from blake3 import blake3

from cleancut.adapters.pinned import is_message_dict
from cleancut.adapters.recording.requests import timeless
from cleancut.adapters.values import is_user_defined

_ENDS: Final = 16
"""How many items are digested at each end of a long list."""
_VALUES_MAX: Final = 2_000
_DEPTH_MAX: Final = 8
_SCALARS: Final = (str, bytes, int, float, Decimal, UUID, date, Enum, PurePath)
_CONTENT_FIELDS: Final = ("content", "parts", "url", "data", "file_id")


def argument(main: object, *also: object) -> str:
    """Return the argument of a request's step, or of the step that names a run."""
    return timeless(f"{flatten(main)}\n{flatten(also)}", datetime.now().astimezone())


def intent(values: tuple[object, ...], settings: object) -> str:
    """Return the intent of the step that names a run. `values` are those of its `argument`."""
    texts = (flatten(part, whole=True) for part in (*values, settings))
    return timeless("\n".join([argument(*values), *texts]), datetime.now().astimezone())


def flatten(value: object, *, whole: bool = False) -> str:
    """Return the text in a value, up to a bounded size."""
    return "\n".join(islice(_texts(value, _DEPTH_MAX, whole=whole), _VALUES_MAX))


def _texts(value: Any, depth: int, *, whole: bool = False) -> Iterator[str]:
    """Flatten a value into strings. A message contributes only its content.

    With `whole`, user-defined objects and the middle of long lists are included.
    """
    sort = _sort_of(cast("Hashable", type(value)))
    if type(value) is bytes:
        yield blake3(value).hexdigest()
    else:
        yield str(value) if sort == "scalar" else ""
    if not depth or sort == "scalar" or (sort in {"dict", "set"} and len(value) > _VALUES_MAX):
        return
    if sort == "list":
        for element in value if whole or len(value) <= 2 * _ENDS else (len(value), *value[:_ENDS], *value[-_ENDS:]):
            yield from _texts(element, depth - 1, whole=whole)
    elif sort == "set":
        yield from sorted(str(item) for item in value if isinstance(item, _SCALARS))
    elif sort == "dict":
        if is_message_dict(value):  # LangGraph gives it a random id
            value = {key: item for key, item in value.items() if key != "id"}
        for pair in sorted(value.items(), key=lambda entry: str(entry[0])):
            yield from _texts(pair, depth, whole=whole)
    elif sort == "message":
        fields = _fields(value)
        yield from _texts([fields[name] for name in _CONTENT_FIELDS if name in fields], depth, whole=whole)
    elif sort == "record":
        yield from _texts(_fields(value), depth - 1, whole=whole)
    elif whole and is_user_defined(type(value)):
        yield from _texts(_identifying_fields(value), depth - 1)


@lru_cache(1024)
def _sort_of(cls: type) -> str:
    for sort, bases in (("scalar", _SCALARS), ("list", (list, tuple)), ("set", (set, frozenset)), ("dict", dict)):
        if issubclass(cls, bases):
            return sort
    if not (is_dataclass(cls) or hasattr(cls, "model_dump")):
        return ""
    return "message" if cls.__module__.startswith(("langchain_core.messages", "pydantic_ai.messages")) else "record"


def _fields(value: Any) -> Mapping[str, Any]:
    if fields := getattr(value, "__dict__", None):
        return cast("Mapping[str, Any]", fields)
    slots = (slot for cls in type(value).__mro__ for slot in vars(cls).values() if type(slot) is MemberDescriptorType)
    return {slot.__name__: getattr(value, slot.__name__, None) for slot in slots}


def _identifying_fields(value: object) -> dict[str, Any]:
    """Return an object's public strings and ids. Its counters and lists change with use, so they do not identify it."""
    return {
        name: field
        for name, field in list(_fields(value).items())
        if not name.startswith("_") and (isinstance(field, str | UUID) or f"_{name}".endswith("_id"))
    }
