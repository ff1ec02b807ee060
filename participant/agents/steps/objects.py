"""Computes a digest of the objects that a step acts on, such as ``card`` in ``card.debit``. No I/O.

After a rollback, a turn may reuse another turn's result only if both steps act on equal objects. Comparing two digests
gives one of three answers: equal, different or unknown.

Rules:
    * An object is read through its attributes. None of its own code runs, since that could reach a database.
    * Objects of one class with equal attributes are equal. The agent and its context are equal to themselves.
    * Records whose plain values differ, such as two customers, are different.
    * A function or class is identified by its name if it can be looked up by it. A lambda or local function is
      identified by its code and defaults. A deploy may change these, so they never prove a difference.
    * A *fixture* is an attribute of the agent, or a global of its module, that existed before the agent's first
      message, such as ``self.bank``. Its sockets and locks count as equal. So does an unreadable part that it had from
      the start, such as its pool, unless a string in it has changed. Parts added later count as far as they are
      readable.
    * Everything else is unknown. For example, a client does not become another client because its call count differs.

A class can choose which values identify its instances, by returning them from a method ``__cleancut_parts__``.
"""

# ruff: noqa: ANN401 - any objects of the program

from __future__ import annotations

import sys
import weakref
from collections import deque
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, lru_cache
from pathlib import PurePath
from struct import calcsize
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID  # noqa: TID251 - only its class

import msgspec

from participant.agents.steps.errors import stored_module
from participant.effects.entries import EXACT_OBJECTS, UNKNOWN_ARGUMENTS, intent_digest
from participant.state.encoding.models import is_pydantic

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

_VALUES_MAX: Final = 256
"""Each step reads its objects, so one that holds a whole conversation counts as not known."""
_SCALARS: Final = frozenset({str, bytes, int, bool, float, type(None), Decimal, UUID, date, datetime, time, timedelta})
_CONTAINERS: Final = (dict, list, tuple, deque, set, frozenset)
_OF_DATA: Final = ("__len__", "__add__", "__get__", "__self__", "__setstate__")
"""A C class with one of these attributes holds data or a bound object. One without is a socket, a lock or similar."""
_OF_CONNECTIONS: Final = ("close", "aclose", "shutdown")
_MAY_CHANGE: Final = b"~"


class _UnreadableError(Exception):
    """An object has more in it than its attributes show, or too much."""


_UNREADABLE: Final = (_UnreadableError, RuntimeError, ValueError)
"""`RuntimeError`: another thread is changing the object. `ValueError`: an integer is too large to print."""


class _Part(NamedTuple):
    """An object that a fixture had before the first message."""

    get: Callable[[], object]
    place: str
    texts: dict[str, object]
    """Its string and UUID attributes at that time."""


class _Fixture(NamedTuple):
    name: str
    get: Callable[[], object]
    parts: dict[int, _Part]
    """Keyed by ``id()``."""


class Fixtures:
    """The fixtures of one agent, captured when this object is created."""

    __slots__ = ("_module", "_own")

    def __init__(self, agent: object) -> None:
        attributes = getattr(agent, "__dict__", {}).items()
        self._own = [
            _Fixture(f"self.{name}", _reference(value), _parts_of(value))
            for name, value in attributes
            if not name.startswith("_cc_") and _may_be_a_client(value)
        ]
        self._module = _globals_of(type(agent).__module__)

    def find(self, value: object) -> _Fixture | None:
        """The fixture that is this very object, if any."""
        matches = (fixture for group in (self._own, self._module) for fixture in group if fixture.get() is value)
        return None if value is None else next(matches, None)

    def by_name(self) -> dict[str, object]:
        """The agent's own fixtures."""
        return {fixture.name: fixture.get() for fixture in self._own}

    def name_of(self, value: object) -> str:
        """The name of a fixture, or of one of its attributes. It is "" for any other object."""
        if (fixture := self.find(value)) is not None:
            return fixture.name
        for fixture in (*self._own, *self._module):
            part = fixture.parts.get(id(value))
            # An index does not name an item, since a list may be sorted.
            if part is not None and part.get() is value and "." not in part.place:
                return f"{fixture.name}.{part.place}"
        return ""


@cache
def _globals_of(module: str) -> list[_Fixture]:
    # A strong reference would keep what a notebook has dropped.
    return [
        _Fixture(name, weakref.ref(value), _parts_of(value))
        for name, value in list(getattr(sys.modules.get(module), "__dict__", {}).items())
        if _may_be_a_client(value) and type(value).__weakrefoffset__
    ]


def _may_be_a_client(value: object) -> bool:
    return type(value) not in _SCALARS and not issubclass(type(value), type | ModuleType | FunctionType)


def _reference(value: object) -> Callable[[], object]:
    return weakref.ref(value) if type(value).__weakrefoffset__ else lambda: value


def _parts_of(fixture: object) -> dict[int, _Part]:
    """A fixture's attributes, and the items of those that are small containers."""
    by_path: dict[str, object] = {}
    with suppress(*_UNREADABLE):
        for name, value in attributes_of(fixture).items():
            by_path[name] = value
            with suppress(*_UNREADABLE):
                by_path.update((f"{name}.{at}", item) for at, item in enumerate(_items(value) or ()))
    return {
        id(value): _Part(_reference(value), path, _texts(value))
        for path, value in by_path.items()
        if type(value) not in _SCALARS
    }


def _texts(value: Any) -> dict[str, object]:
    with suppress(*_UNREADABLE):
        return {name: attribute for name, attribute in attributes_of(value).items() if type(attribute) in {str, UUID}}
    return {}


def digest_of(objects: Iterable[object], fixtures: Fixtures | None = None, code: Iterable[object] = ()) -> bytes:
    """The bytes for `participant.effects.entries.same_objects`; empty: there is nothing to compare.

    `code` has the functions, classes and modules of a step. What their closures hold must be among the objects.
    """
    reader = _Reader(fixtures)
    try:
        texts = [text for value in objects if (text := reader.read_whole(value))]
        for function in code:
            reader.code.append(reader.read_code(function))
    except _UNREADABLE:
        return UNKNOWN_ARGUMENTS
    if not texts and not reader.code:
        return b""
    of_code = _digest(reader.code) if reader.code else b""
    return (EXACT_OBJECTS if reader.exact else _MAY_CHANGE) + _digest(texts) + of_code


def _digest(texts: list[str]) -> bytes:
    return intent_digest(" ".join(texts).encode(errors="replace"))


class _Reader:
    def __init__(self, fixtures: Fixtures | None) -> None:
        self.exact = True
        self.code: list[str] = []
        """What tells functions apart beside their names."""
        self._fixtures = fixtures
        self._budget = _VALUES_MAX

    def read_whole(self, value: Any) -> str:
        """Like `read`, for a top-level object of a step, which may be a fixture."""
        if (parts := getattr(type(value), "__cleancut_parts__", None)) is not None:
            return " ".join(filter(None, map(self.read_whole, parts(value))))
        if self._fixtures is None or (fixture := self._fixtures.find(value)) is None:
            return self.read(value)
        self.exact = False
        cls: Any = type(value)
        if _is_data(cls):
            return f"{fixture.name} {self.read(value)}"
        return f"{fixture.name} {_FixtureReader(fixture).read(value)}"

    def read(self, value: Any) -> str:
        """A string that, together with `code`, only equal values share. Empty if the value is to be ignored."""
        cls = type(value)
        if (parts := getattr(cls, "__cleancut_parts__", None)) is not None:
            return " ".join(filter(None, self._read_all(parts(value))))
        if issubclass(cls, Enum):
            # Flags and `_missing_` make members that have no name, or share one.
            named = cls._member_map_.get(value._name_) is value
            return f"{cls.__qualname__}.{value._name_ if named else self.read(value._value_)}"
        if cls in _SCALARS:
            return repr(value)
        if issubclass(cls, PurePath):  # its attributes are caches, which fill as it is used
            self.exact = False  # a workspace has another path on another host
            return PurePath.__repr__(value)
        if issubclass(cls, type) or cls is ModuleType or (cls is FunctionType and not value.__closure__):
            if (text := self.read_code(value)) != (name := _name_of(value)):
                self.code.append(text)
            return name
        if issubclass(cls, tuple):
            return f"{cls.__qualname__}({','.join(self._read_all(value))})"
        if issubclass(cls, msgspec.Struct):
            return f"{cls.__qualname__}({','.join(self._read_all(msgspec.structs.astuple(value)))})"
        if cls in {list, deque, set, frozenset, dict}:
            self.exact = False
            items = self._read_all(value.items() if cls is dict else value)
            return f"[{','.join(items if cls in {list, deque} else sorted(items))}]"
        self.exact = self.exact and (is_dataclass(cls) or is_pydantic(cls))
        return f"{cls.__qualname__}({','.join(sorted(self._read_all(attributes_of(value).items())))})"

    def read_code(self, value: Any) -> str:
        """The text of a function, without its closure, or of a class or a module."""
        value = value.__func__ if type(value) is MethodType else value
        if not issubclass(type(value), type | FunctionType) or _is_under_its_name(value):
            return _name_of(value)
        if type(value) is not FunctionType:
            raise _UnreadableError  # each call of a function may make a class of this name
        own = {name: attribute for name, attribute in vars(value).items() if name != "__wrapped__"}
        values = [*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values(), *filter(None, [own])]
        inner = _Reader(self._fixtures)
        texts = [*map(inner.read_whole, values), *inner.code]
        return f"{value.__module__}:{_of_code(value.__code__)}({','.join(texts)})"

    def _read_all(self, values: Any) -> list[str]:
        self._budget -= len(values)
        if self._budget < 0:
            raise _UnreadableError
        return [self.read(value) for value in values]


class _FixtureReader:
    """Reads what can be read of a fixture, and leaves out its connections."""

    def __init__(self, fixture: _Fixture) -> None:
        self._fixture = fixture
        self._seen: dict[int, object] = {}

    def read(self, value: Any, *, in_connection: bool = False) -> str:
        """As `_Reader.read`. `in_connection`: it is an attribute of something that can be closed."""
        with suppress(*_UNREADABLE):
            reader = _Reader(None)
            return " ".join([reader.read(value), *reader.code])
        if in_connection or id(value) in self._seen:
            return ""
        self._seen[id(value)] = value
        if len(self._seen) > _VALUES_MAX:
            raise _UnreadableError
        cls: Any = type(value)
        if not (has_only_attributes(cls) or _is_data(cls)):
            return ""
        if (part := self._fixture.parts.get(id(value))) is None or part.get() is not value:
            return self._inside(value)
        if issubclass(cls, _CONTAINERS):
            with suppress(*_UNREADABLE):
                return self._inside(value)
            return f"{part.place}[{cls.__len__(value)}]"
        return f"{part.place}{sorted(_texts(value).items() - part.texts.items())}"

    def _inside(self, value: Any) -> str:
        cls = type(value)
        if cls is MethodType:
            return f"{_name_of(value)}({self.read(value.__self__)})"
        if (items := _items(value)) is not None:
            texts = [*filter(None, map(self.read, items))]
            return f"[{','.join(sorted(texts) if issubclass(cls, set | frozenset) else texts)}]"
        closes = value is not self._fixture.get() and any(hasattr(cls, name) for name in _OF_CONNECTIONS)
        by_name = {name: self.read(attribute, in_connection=closes) for name, attribute in attributes_of(value).items()}
        return f"{cls.__qualname__}{sorted((name, text) for name, text in by_name.items() if text)}"


def _name_of(value: Any) -> str:
    return f"{stored_module(value)}:{getattr(value, '__qualname__', getattr(value, '__name__', ''))}"


def _is_under_its_name(value: Any) -> bool:
    resolved: object = sys.modules.get(value.__module__)
    for name in value.__qualname__.split("."):
        resolved = getattr(resolved, "__dict__", {}).get(name)
    return value is (resolved.__func__ if isinstance(resolved, staticmethod | classmethod) else resolved)


@lru_cache(1024)
def _of_code(code: CodeType) -> str:
    """A digest of a code object that does not depend on its location in the file."""
    constants = []
    for constant in code.co_consts:
        if type(constant) is CodeType:
            constants.append(_of_code(constant))
        elif type(constant) is frozenset:
            constants.append(repr(sorted(map(repr, constant))))
        else:
            constants.append(repr(constant))
    return _digest([code.co_code.hex(), *code.co_names, *constants]).hex()


def attributes_of(value: Any) -> dict[str, object]:
    """An object's attributes, read without running its code. Its class must pass `has_only_attributes`."""
    cls: Any = type(value)
    if not has_only_attributes(cls):
        raise _UnreadableError
    state: Any = object.__getstate__(value)
    plain, slots = state if isinstance(state, tuple) else (state, None)
    if is_pydantic(cls):
        return {**(plain or {}), **(slots.get("__pydantic_extra__") or {}), **(slots.get("__pydantic_private__") or {})}
    return {**(plain or {}), **(slots or {})}


def _items(value: Any) -> list[object] | None:
    """A container's items, including a dict's keys. None if the value is not a container."""
    base: Any = next((container for container in _CONTAINERS if issubclass(type(value), container)), None)
    if base is None:
        return None
    if base.__len__(value) > _VALUES_MAX:
        raise _UnreadableError
    return [item for pair in dict.items(value) for item in pair] if base is dict else list(base.__iter__(value))


@lru_cache(1024)
def _is_data(cls: Any) -> bool:
    """Whether its objects have values that their attributes do not show, as a deque or an array has."""
    return not has_only_attributes(cls) and any(hasattr(cls, name) for name in _OF_DATA)


@lru_cache(1024)
def has_only_attributes(cls: Any) -> bool:
    """False for a class with state in C, such as a lock, and for a bare ``object()``, which has only its identity."""
    slots = sum(
        type(member) is MemberDescriptorType
        for base in cls.__mro__
        if "__slots__" in vars(base)
        for member in vars(base).values()
    )
    pointers = slots + (cls.__dictoffset__ > 0) + (cls.__weakrefoffset__ > 0)
    return (
        cls is not object
        and not cls.__itemsize__
        and cls.__basicsize__ <= object.__basicsize__ + pointers * calcsize("P")
    )
