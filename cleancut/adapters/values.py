"""Serializes untyped values from frameworks: a tool's result, and its changes to the run's context object."""

# ruff: noqa: ANN401 - any result and any context

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from operator import is_
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, Final

import msgspec

from cleancut.adapters import untyped
from participant import Context
from participant.agents.calls.answer_types import schema_of
from participant.agents.hosting.running import report
from participant.agents.steps.results import encode_unannotated, encode_with_enums, read_result
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.untyped_enums import refusing_enums
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
from protocol import checks
from protocol.errors import Unsavable


def stay_awake() -> None:
    """Keep the current turn in memory while it waits. Outside a turn this does nothing."""
    context = TURN_CONTEXT.get()
    if isinstance(context, Context) and not context.outlived:
        turn = context.host.turn
        if turn is not None:
            turn.stays_awake = True


def packed(value: object) -> bytes | None:
    """Encode a value with its class names, like an unannotated step result. Returns None if it cannot be saved."""
    try:
        return encode_unannotated(value, "a tool", "value")
    except Unsavable:
        return None


def packed_with_enums(value: object) -> bytes | None:
    """Encode a value in which `packed` would turn an enum into its plain value. Otherwise return None."""
    with refusing_enums():
        if packed(value) is not None:
            return None
    return encode_with_enums(value, "a tool", "value") or untyped.encode(value)


def is_plain_but_for_enums(value: object) -> bool:
    """Whether a value has only enums and what JSON has."""
    if isinstance(value, dict):
        value = [*value, *value.values()]
    if isinstance(value, list | tuple):
        return all(map(is_plain_but_for_enums, value))
    return isinstance(value, Enum | str | int | float | None)


_NONE: Final = packed(None)
_SAVABLE_STATE: Final = (
    "Keep state in attributes or string keys that hold only plain data, dataclasses or pydantic models. Convert "
    'other values, as with a DataFrame\'s to_dict("list"), or write them to a file and keep its path.'
)


def unpacked(data: bytes) -> Any:
    """The value that `packed` or `untyped.encode` was given."""
    if data.startswith(untyped.PREFIX):
        return untyped.decode(data)
    return read_result(schema_of(Any), data)


def _saved_form(part: object) -> bytes | None:
    """Encode a part of a context. `packed` alone would turn a ``StrEnum`` into its text."""
    with refusing_enums():
        data = packed(part)
    return data or untyped.encode(part) or packed(part)


def _parts(holder: Any) -> dict[Any, Any]:
    if isinstance(holder, Mapping):
        return dict(holder)
    if isinstance(holder, PurePath):  # its slots are caches
        return {}
    slots = (name for cls in type(holder).__mro__ for name in vars(cls).get("__slots__", ()) if name[:2] != "__")
    slot_values = {name: getattr(holder, name) for name in slots if hasattr(holder, name)}
    return slot_values | getattr(holder, "__dict__", {})


def is_user_defined(cls: object) -> bool:
    """Whether a class, instance or function is defined by the user's program rather than a library."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
    is_library = cls.__module__.partition(".")[0] in sys.stdlib_module_names or "-packages" in file
    return cls is SimpleNamespace or not is_library


def _is_library_object(value: object) -> bool:
    is_record = isinstance(value, Mapping | msgspec.Struct) or is_dataclass(value) or is_pydantic(type(value))
    return not is_record and not is_user_defined(type(value))


def _has_hidden_state(holder: object) -> bool:
    """Whether an object has contents other than its `_parts` that may change."""
    if isinstance(holder, list | set | deque | bytearray):
        return True
    if isinstance(holder, tuple):
        return any(isinstance(item, Mapping) or _parts(item) or _has_hidden_state(item) for item in holder)
    if holder is None or isinstance(holder, Mapping) or hasattr(holder, "__dict__") or _parts(holder):
        return False
    return packed(holder) is None and untyped.encode(holder) is None


def _with_items(part: object) -> list[object]:
    """A value and its direct items. If it cannot be saved, their identities are all that shows a change."""
    if isinstance(part, dict):
        return [part, *dict.values(part)]
    return [part, *part] if type(part) in {list, set, deque} else [part]  # type: ignore[misc]


class Changes:
    """Watches the attributes of an object, or the keys of a dict.

    A replay cannot restore a part that cannot be saved. The log names such a part once, and the turn stays awake.

    Args:
        watched: The object that the framework passes to each tool.
        name: The framework's term for it, for log messages.
        shared: The object outlives the turn and is never restored, so its unsavable parts matter only if
            they change.
    """

    def __init__(self, watched: Any, name: str = "context", *, shared: bool = False) -> None:
        # What changes in a library's object, such as a client's connection state, is not the program's data.
        self._watched: Any = None if shared and _is_library_object(watched) else watched
        self._name = name
        self._shared = shared
        self.before = self._now()
        self._unsavable_before = self._unsavable_parts(self.before) if shared else {}

    def _now(self) -> dict[str, bytes | None]:
        """Each part as it would be saved, or None if it cannot be."""
        if _has_hidden_state(self._watched):
            self._unsavable(self._name)
        parts: dict[str, bytes | None] = {}
        for key, part in _parts(self._watched).items():
            if isinstance(key, str):
                parts[key] = _saved_form(part)
            else:
                self._unsavable(f"a non-string key in {self._name}")
        if is_pydantic(type(self._watched)):
            parts |= dict.fromkeys([*self._watched.__private_attributes__, *(self._watched.model_extra or ())])
        for key, data in parts.items():
            if data is None:
                self._unsavable(f"{key} in {self._name}")
        return parts

    def _unsavable_parts(self, saved: Mapping[str, bytes | None]) -> dict[str, list[object]]:
        parts = _parts(self._watched)
        return {key: _with_items(parts.get(key)) for key, data in saved.items() if data is None}

    def _unsavable(self, what: str) -> None:
        if self._shared:
            return
        stay_awake()
        report(
            checks.UNSAVABLE_VALUE,
            f"Cannot save {what} ({type(self._watched).__name__}). Changes to it last only for this message, whose "
            "turn stays in memory while it waits. The next message starts without them, even if nothing crashes, "
            f"and a crash loses them at once. That is harmless for a client or a connection. {_SAVABLE_STATE}",
        )

    def found(self) -> dict[str, bytes]:
        """Return the changes since construction. A deleted part has an empty value."""
        return self._changes(self._now())

    def _changes(self, saved: dict[str, bytes | None]) -> dict[str, bytes]:
        now = dict.fromkeys(self.before, b"") | saved
        return {key: data for key, data in now.items() if data is not None and data != self.before.get(key)}

    def report_shared(self, who: str, option: str) -> None:
        """Report changes to an object that all conversations share, and that `option` of ``kind()`` has given."""
        now = self._now()
        self._report_unsavable_changes(now, option)
        changes = self._changes(now)
        if not changes:
            return
        mistake = (
            f"{who} has changed {', '.join(changes)} in the {option} of all conversations, which a restart loses. "
            f"To save that for each conversation, give kind() a function: {option}=lambda ctx: ... "
            "What conversations share belongs in a database or in an agent"
        )
        if any(map(self._is_data, changes)):
            report(checks.SHARED_DEPS, mistake)
        else:
            warn_once(mistake)

    def _report_unsavable_changes(self, now: Mapping[str, bytes | None], option: str) -> None:
        """Only warn, since such a change may be a client that is made on first use."""
        for key, objects in self._unsavable_parts(now).items():
            before = self._unsavable_before.get(key, [])
            if len(before) == len(objects) and all(map(is_, before, objects, strict=False)):
                continue
            report(
                checks.UNSAVABLE_VALUE,
                f"Cannot save {key} in the {option} of all conversations ({type(self._watched).__name__}), which a "
                "run has changed. All conversations see that change, and a restart loses it. That is harmless for a "
                f"client or a connection. For state, give kind() a function: {option}=lambda ctx: ... {_SAVABLE_STATE}",
            )

    def _is_data(self, key: str) -> bool:
        """Whether a changed part is the program's data. A private or a formerly empty one may be a lazy cache."""
        before = self.before.get(key)
        if before is None or before == _NONE or key.startswith("_"):
            return False
        return not before.startswith(untyped.PREFIX) or packed(unpacked(before)) is not None  # plain data and enums

    @staticmethod
    def apply(changes: Mapping[str, bytes], to: Any) -> None:
        """Apply changes that were captured from another object."""
        for name, data in changes.items():
            if not data:
                with suppress(KeyError, AttributeError):
                    to.pop(name) if isinstance(to, MutableMapping) else object.__delattr__(to, name)
            elif isinstance(to, MutableMapping):
                to[name] = unpacked(data)
            elif isinstance(to, msgspec.Struct):
                with suppress(AttributeError):  # a deploy has removed the field
                    msgspec.structs.force_setattr(to, name, unpacked(data))
            elif hasattr(type(to), name) or hasattr(to, "__dict__"):
                object.__setattr__(to, name, unpacked(data))  # a frozen class may hold a list that was changed
