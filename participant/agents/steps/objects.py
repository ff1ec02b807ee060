"""Compares the objects of two steps, such as ``card`` in ``card.debit``, to say whether one turn may take another's result.

Rules:
    * An object is read through its attributes. None of its own code runs, which could reach a database.
    * Objects of one class with equal attributes are equal. The agent and its context are equal to themselves.
    * Records of plain values that differ, such as two customers, are other objects.
    * A *fixture* is what the agent or its module had under a name before the agent's first message, such as ``self.bank``. It
      belongs to the agent, so those of its attributes that cannot be read, such as its socket, count as equal.
    * All else is *not known*. A client that counts its calls is not another client because it differs.

A class can say what counts of its objects, with a method ``__cleancut_parts__`` that returns those values. Pure.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from struct import calcsize
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID  # noqa: TID251 - only its class
from weakref import WeakValueDictionary

import msgspec

from participant.effects.entries import EXACT_OBJECTS, UNKNOWN_ARGUMENTS, intent_digest
from participant.state.encoding.models import is_pydantic

if TYPE_CHECKING:
    from collections.abc import Iterable

_VALUES_MAX: Final = 256
"""Each step reads its objects, so one that holds a whole conversation counts as not known."""
_SCALARS: Final = frozenset({str, bytes, int, bool, float, type(None), Decimal, UUID, date, datetime, time, timedelta})
_MAY_CHANGE: Final = b"~"


class _UnreadableError(Exception):
    """An object has more in it than its attributes show, or too much."""


_UNREADABLE: Final = (_UnreadableError, RuntimeError, ValueError)
"""Also: a thread changes it meanwhile, or a number has no text."""


class Fixtures:
    """The fixtures of one agent, as they are now."""

    __slots__ = ("_module", "_own")

    def __init__(self, agent: object) -> None:
        attributes = getattr(agent, "__dict__", {}).items()
        self._own = [
            (name, each) for name, each in attributes if not name.startswith("_cc_") and _may_be_a_client(each)
        ]
        self._module = _globals_of(type(agent).__module__)

    def name_of(self, value: object) -> str:
        """The name of a fixture; "": it is none."""
        own = (f"self.{name}" for name, each in self._own if each is value)
        return next(own, "") or next((name for name, each in self._module.items() if each is value), "")


@cache
def _globals_of(module: str) -> WeakValueDictionary[str, object]:
    found = WeakValueDictionary[str, object]()
    for name, each in list(getattr(sys.modules.get(module), "__dict__", {}).items()):
        if _may_be_a_client(each):
            with suppress(
                TypeError
            ):  # it takes no weak reference, and a strong one would keep what a notebook has dropped
                found[name] = each
    return found


def _may_be_a_client(value: object) -> bool:
    return type(value) not in _SCALARS and not issubclass(type(value), type | ModuleType | FunctionType)


def digest_of(objects: Iterable[object], fixtures: Fixtures | None = None) -> bytes:
    """The bytes for `participant.effects.entries.same_objects`; empty: there is nothing to compare."""
    reader = _Reader(fixtures)
    try:
        found = [text for each in objects if (text := reader.read_whole(each))]
    except _UNREADABLE:
        return UNKNOWN_ARGUMENTS
    if not found:
        return b""
    return (EXACT_OBJECTS if reader.exact else _MAY_CHANGE) + intent_digest(" ".join(found).encode(errors="replace"))


class _Reader:
    def __init__(self, fixtures: Fixtures | None, room: int = _VALUES_MAX) -> None:
        self.exact = True
        self._fixtures = fixtures
        self._room = room

    def read_whole(self, value: Any) -> str:  # noqa: ANN401 - any object of the program
        """As `read`, for a part of a step itself, which may be a fixture."""
        if (parts := getattr(type(value), "__cleancut_parts__", None)) is not None:
            return " ".join(filter(None, map(self.read_whole, parts(value))))
        if self._fixtures is None or not (name := self._fixtures.name_of(value)):
            return self.read(value)
        self.exact, found = False, [name]
        with suppress(*_UNREADABLE):
            return f"{name} {_Reader(None).read(value)}"
        cls: Any = type(value)
        if not _has_only_attributes(cls):
            if isinstance(value, list | set | dict):
                raise _UnreadableError  # it is data, and too large
            return name
        for attribute in sorted(self._attributes(value).items()):
            with suppress(*_UNREADABLE):
                found.append(_Reader(None, _VALUES_MAX // 8).read(attribute))
        return " ".join(found)

    def read(self, value: Any) -> str:  # noqa: ANN401 - any object of the program
        """A text that only equal values share; "": nothing of it counts."""
        cls = type(value)
        if (parts := getattr(cls, "__cleancut_parts__", None)) is not None:
            return " ".join(filter(None, self._each(parts(value))))
        if issubclass(cls, Enum):
            return f"{cls.__qualname__}.{value.name}"
        if cls in _SCALARS:
            return repr(value)
        if issubclass(cls, type) or cls is ModuleType or (cls is FunctionType and not value.__closure__):
            return f"{getattr(value, '__module__', '')}:{getattr(value, '__qualname__', value.__name__)}"
        if issubclass(cls, tuple):
            return f"{cls.__qualname__}({','.join(self._each(value))})"
        if issubclass(cls, msgspec.Struct):
            return f"{cls.__qualname__}({','.join(self._each(msgspec.structs.astuple(value)))})"
        if cls in {list, set, frozenset, dict}:
            self.exact = False
            items = self._each(value.items() if cls is dict else value)
            return f"[{','.join(items if cls is list else sorted(items))}]"
        return f"{cls.__qualname__}({','.join(sorted(self._each(self._attributes(value).items())))})"

    def _attributes(self, value: object) -> dict[str, object]:
        cls: Any = type(value)
        if not _has_only_attributes(cls):
            raise _UnreadableError
        if is_pydantic(cls):
            return vars(value) | (value.__pydantic_extra__ or {}) | (value.__pydantic_private__ or {})  # type: ignore[attr-defined]
        self.exact = self.exact and is_dataclass(cls)
        state: Any = object.__getstate__(value)
        plain, slots = state if isinstance(state, tuple) else (state, None)
        return {**(plain or {}), **(slots or {})}

    def _each(self, values: Any) -> list[str]:  # noqa: ANN401 - anything with a length
        self._room -= len(values)
        if self._room < 0:
            raise _UnreadableError
        return [self.read(each) for each in values]


@lru_cache(1024)
def _has_only_attributes(cls: Any) -> bool:  # noqa: ANN401 - any class
    """False for a class with parts in C, such as a lock, and for a bare ``object()``, which only its identity tells apart."""
    slots = sum(
        type(each) is MemberDescriptorType
        for base in cls.__mro__
        if "__slots__" in vars(base)
        for each in vars(base).values()
    )
    pointers = slots + (cls.__dictoffset__ > 0) + (cls.__weakrefoffset__ > 0)
    return (
        cls is not object
        and not cls.__itemsize__
        and cls.__basicsize__ <= object.__basicsize__ + pointers * calcsize("P")
    )
