"""Saves what a framework hands over without a type: a tool's result, and what a tool has changed in its context."""

# ruff: noqa: ANN401 - any result and any context

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, MutableMapping
from typing import Any

from participant.agents.calls.answer_types import schema_of
from participant.agents.steps.results import encode_unannotated, read_result
from protocol.errors import Unsavable


def packed(value: object) -> bytes | None:
    """A value with the names of its classes, as a step without an annotation records it. None: it cannot be saved."""
    try:
        return encode_unannotated(value, "a tool", "value")
    except Unsavable:
        return None


def unpacked(data: bytes) -> Any:
    """The value that `packed` was given."""
    return read_result(schema_of(Any), data)


class Changes:
    """Watches the attributes of an object, or the text keys of a dict. Those that cannot be saved are passed over."""

    def __init__(self, watched: Any) -> None:
        self._watched = watched
        self._before = self._now()

    def _now(self) -> dict[str, bytes]:
        watched = self._watched
        parts: dict[Any, Any]
        if dataclasses.is_dataclass(watched):
            parts = {field.name: getattr(watched, field.name, None) for field in dataclasses.fields(watched)}
        else:
            parts = dict(watched if isinstance(watched, MutableMapping) else getattr(watched, "__dict__", {}))
        return {name: data for name, part in parts.items() if isinstance(name, str) and (data := packed(part))}

    def found(self) -> dict[str, bytes]:
        """What has changed since the watch began."""
        return {name: data for name, data in self._now().items() if self._before.get(name) != data}

    @staticmethod
    def apply(changes: Mapping[str, bytes], to: Any) -> None:
        """Make changes that were found in another object."""
        for name, data in changes.items():
            if isinstance(to, MutableMapping):
                to[name] = unpacked(data)
            elif hasattr(to, name) or hasattr(to, "__dict__"):
                object.__setattr__(to, name, unpacked(data))  # a frozen class may hold a list that was changed
