"""Marks the tool functions that Cleancut makes. They act only through steps, so they can always be called again."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

_ATTRIBUTE: Final = "__cleancut_tool__"


class ToolSpec(NamedTuple):
    """Describes a function from `once` or `as_tool`, or a browser tool."""

    once_rule: Literal["doubt", "tell", "repeat"] | None = None
    """The ``cut_off=`` of a `once` function."""

    def attach_to(self, function: object) -> None:
        """Mark a function. ``functools.wraps`` passes the mark on to a framework's wrappers."""
        setattr(function, _ATTRIBUTE, self)


def tool_spec_of(function: object) -> ToolSpec | None:
    """Return a function's mark, or None if it is the program's own."""
    spec = getattr(function, _ATTRIBUTE, None)
    return spec if isinstance(spec, ToolSpec) else None
