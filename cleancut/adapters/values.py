"""Serializes untyped values from frameworks: a tool's result, and its changes to the run's context object."""

# ruff: noqa: ANN401 - any result and any context

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Mapping, MutableMapping
from contextlib import suppress
from operator import is_
from types import SimpleNamespace
from typing import Any

import msgspec

from cleancut.adapters import untyped
from participant import Context
from participant.agents.calls.answer_types import schema_of
from participant.agents.hosting.running import warn_or_fail
from participant.agents.steps.results import encode_unannotated, read_result
from participant.state.encoding.models import is_pydantic
from participant.state.fields import TURN_CONTEXT
from participant.state.warn_once import warn_once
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


def unpacked(data: bytes) -> Any:
    """The value that `packed` or `untyped.encode` was given."""
    if data.startswith(untyped.PREFIX):
        return untyped.decode(data)
    return read_result(schema_of(Any), data)


def _parts(holder: Any) -> dict[Any, Any]:
    if isinstance(holder, Mapping):
        return dict(holder)
    slots = (name for cls in type(holder).__mro__ for name in vars(cls).get("__slots__", ()) if name[:2] != "__")
    slot_values = {name: getattr(holder, name) for name in slots if hasattr(holder, name)}
    return slot_values | getattr(holder, "__dict__", {})


def is_user_defined(cls: object) -> bool:
    """Whether a class, instance or function is defined by the user's program rather than a library."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None) or ""
    is_library = cls.__module__.partition(".")[0] in sys.stdlib_module_names or "-packages" in file
    return cls is SimpleNamespace or not is_library


def _has_hidden_state(holder: object) -> bool:
    """Whether an object has contents other than its `_parts` that may change."""
    if isinstance(holder, list | set | deque | bytearray):
        return True
    if isinstance(holder, tuple):
        return any(isinstance(item, Mapping) or _parts(item) or _has_hidden_state(item) for item in holder)
    if holder is None or isinstance(holder, Mapping) or hasattr(holder, "__dict__") or _parts(holder):
        return False
    return packed(holder) is None


def _contents(part: object) -> list[object]:
    """A part and, if it is a container, its direct members. Their identities show a change without any encoding."""
    if isinstance(part, dict):
        return [part, *part, *part.values()]
    if isinstance(part, list | set | deque):
        return [part, *part]
    return [part]


def _is_strict() -> bool:
    context = TURN_CONTEXT.get()
    return isinstance(context, Context) and context.strict


class Changes:
    """Watches the attributes of an object, or the keys of a dict.

    A replay cannot restore a part that cannot be saved. The log names such a part once, and the turn stays awake.

    Args:
        watched: The object that the framework passes to each tool.
        name: The framework's term for it, for log messages.
        shared: The object outlives the turn and is never restored, so its unsavable parts do not matter.
    """

    def __init__(self, watched: Any, name: str = "context", *, shared: bool = False) -> None:
        self._watched = watched
        self._name = name
        self._shared = shared
        self.before = self._now()
        self._contents: dict[str, list[object]] | None = None
        if not shared and _is_strict():
            self._contents = self._unsavable_contents(self.before)

    def _unsavable_contents(self, encoded: Mapping[str, bytes | None]) -> dict[str, list[object]]:
        parts = _parts(self._watched)
        contents = {f"{key} in {self._name}": _contents(part) for key, part in parts.items() if not encoded.get(key)}
        if isinstance(self._watched, list | set | deque):
            contents[self._name] = _contents(self._watched)
        return contents

    def _check_unsavable_parts(self, now: Mapping[str, bytes | None]) -> None:
        if self._contents is None:
            return
        for what, contents in self._unsavable_contents(now).items():
            before = self._contents.get(what, [])
            if len(before) != len(contents) or not all(map(is_, before, contents)):
                warn_or_fail(
                    f"a run has changed {what} to something that cannot be saved, so a crash loses it. Keep plain "
                    "data in named attributes. Create clients beforehand, and keep caches in an object of a plain class"
                )

    def _now(self) -> dict[str, bytes | None]:
        """Each part as it would be saved, or None if it cannot be."""
        if _has_hidden_state(self._watched):
            self._unsavable(self._name)
        parts: dict[str, bytes | None] = {}
        for key, part in _parts(self._watched).items():
            if isinstance(key, str):
                parts[key] = packed(part) or untyped.encode(part)
            else:
                self._unsavable(f"a non-string key in {self._name}")
        if is_pydantic(type(self._watched)):
            parts |= dict.fromkeys([*self._watched.__private_attributes__, *(self._watched.model_extra or ())])
        for key, data in parts.items():
            if data is None:
                self._unsavable(f"{key} in {self._name}")
        return parts

    def _unsavable(self, what: str) -> None:
        if self._shared:
            return
        stay_awake()
        warn_once(
            f"Cannot save {what} ({type(self._watched).__name__}). Its turn stays in memory while it waits, and "
            "changes to it are lost in a crash and before the next message. That is harmless for a client or a "
            "connection. "
            "Keep state in attributes or string keys that hold plain data, dataclasses or pydantic models."
        )

    def found(self, *, must_be_complete: bool = False) -> dict[str, bytes]:
        """Return the changes since construction. A deleted part has an empty value.

        With `must_be_complete`, a visible change that cannot be saved fails a strict turn.
        """
        now = dict.fromkeys(self.before, b"") | self._now()
        if must_be_complete:
            self._check_unsavable_parts(now)
        return {key: data for key, data in now.items() if data is not None and data != self.before.get(key)}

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
