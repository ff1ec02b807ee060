"""Saves what a framework hands over without a type: a tool's result, and what a tool has changed in its context."""

# ruff: noqa: ANN401 - any result and any context

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from itertools import chain, islice
from types import SimpleNamespace
from typing import Any, Final

import msgspec

from participant.agents.calls.answer_types import schema_of
from participant.agents.steps.results import encode_unannotated, read_result
from participant.state.warn_once import warn_once
from protocol.errors import Unsavable

_OUTLINE_MAX: Final = 2000


def packed(value: object) -> bytes | None:
    """A value with the names of its classes, as a step without an annotation records it. None: it cannot be saved."""
    try:
        return encode_unannotated(value, "a tool", "value")
    except Unsavable:
        return None


def unpacked(data: bytes) -> Any:
    """The value that `packed` was given."""
    return read_result(schema_of(Any), data)


def _parts(holder: Any) -> dict[Any, Any]:
    if isinstance(holder, Mapping):
        return dict(holder)
    slots = (name for cls in type(holder).__mro__ for name in vars(cls).get("__slots__", ()) if name[:2] != "__")
    found = {name: getattr(holder, name) for name in slots if hasattr(holder, name)}
    return found | getattr(holder, "__dict__", {})


def _outline(value: object) -> list[object]:
    """The objects that a value is made of, as far as the program's own classes and a bound reach.

    A library's client changes with each use, and nobody wants that kept.
    """
    found, seen = [value], set()
    for each in found:
        if len(found) > _OUTLINE_MAX or id(each) in seen:
            continue
        seen.add(id(each))
        if isinstance(each, list | tuple | set | frozenset | deque):
            found.extend((len(each), *islice(each, _OUTLINE_MAX)))
        elif isinstance(each, dict) or is_of_the_program(type(each)):
            parts = each if isinstance(each, dict) else _parts(each)
            found.extend((len(parts), *chain.from_iterable(islice(parts.items(), _OUTLINE_MAX))))
    return found


def is_of_the_program(cls: object) -> bool:
    """Whether a class, or an instance or a function, is no library's."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
    is_library = cls.__module__.partition(".")[0] in sys.stdlib_module_names or "-packages" in file
    return cls is SimpleNamespace or not is_library


def _is_same(one: object, other: object) -> bool:
    return one is other or (type(one) is type(other) and isinstance(one, str | int | float | bytes) and one == other)


class Changes:
    """Watches the attributes of an object, or the keys of a dict. The log names a change that cannot be saved, once.

    Args:
        watched: What a framework gives to each tool.
        name: What the framework calls that.
    """

    def __init__(self, watched: Any, name: str = "context") -> None:
        self._watched, self._name = watched, name
        self._before = self._now()

    def _now(self) -> dict[Any, bytes | list[object]]:
        """Each part as it would be saved, or else in outline."""
        watched = self._watched
        if isinstance(watched, list | set | deque):
            return {...: _outline(watched)}
        return {key: (isinstance(key, str) and packed(part)) or _outline(part) for key, part in _parts(watched).items()}

    def found(self) -> dict[str, bytes]:
        """What has changed since the watch began. A part that is gone has no bytes."""
        changes, now = {}, self._now()
        for key, part in (dict.fromkeys(self._before, b"") | now).items():
            before = self._before.get(key, b"")
            if isinstance(part, bytes) and isinstance(key, str):
                if part != before:
                    changes[key] = part
            elif isinstance(before, bytes) or len(before) != len(part) or not all(map(_is_same, before, part)):
                what = (
                    self._name
                    if key is ...
                    else f"{key if isinstance(key, str) else 'a key that is no text'} in {self._name}"
                )
                warn_once(
                    f"a run has changed {what} ({type(self._watched).__name__}), and that cannot be saved. So the change "
                    "is lost in a crash, and a conversation's next message does not find it. To keep it, use attributes or "
                    "text keys that hold plain data, dataclasses or pydantic models"
                )  # fmt: skip
        return changes

    @staticmethod
    def apply(changes: Mapping[str, bytes], to: Any) -> None:
        """Make changes that were found in another object."""
        for name, data in changes.items():
            if not data:
                with suppress(KeyError, AttributeError):
                    to.pop(name) if isinstance(to, MutableMapping) else object.__delattr__(to, name)
            elif isinstance(to, MutableMapping):
                to[name] = unpacked(data)
            elif isinstance(to, msgspec.Struct):
                with suppress(AttributeError):  # a deploy has taken the field away
                    msgspec.structs.force_setattr(to, name, unpacked(data))
            elif hasattr(type(to), name) or hasattr(to, "__dict__"):
                object.__setattr__(to, name, unpacked(data))  # a frozen class may hold a list that was changed
