"""Preserves tuples, which LangGraph's serializer turns into lists, so that a resumed run sees its original values."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

from typing import Any, Final

from langgraph.types import Command, Overwrite, Send

from cleancut.langgraph.output import Output

_WRAPS: Final[dict[type, str]] = {Send: "arg", Command: "update", Overwrite: "value"}
_HOLDERS: Final = {tuple, list, dict, *_WRAPS}


def tuples_in(value: Any) -> list[Any]:
    """Locate the tuples in a value, as ``[is_tuple, [index, nested layout], ...]``. Returns [] if there are none."""
    if (cls := type(value)) not in _HOLDERS:
        return []
    if cls in _WRAPS:
        return tuples_in(getattr(value, _WRAPS[cls]))
    items = enumerate(value.values() if cls is dict else value)
    inside = [[index, found] for index, item in items if type(item) in _HOLDERS and (found := tuples_in(item))]
    return [cls is tuple, *inside] if inside or cls is tuple else []


def with_tuples(value: Any, layout: list[Any]) -> Any:
    """Restore the tuples in a loaded value, using a layout from `tuples_in`."""
    if name := _WRAPS.get(type(value)):
        object.__setattr__(value, name, with_tuples(getattr(value, name), layout))
    elif type(value) in {list, dict}:
        keys = [*value] if type(value) is dict else range(len(value))
        for index, inside in layout[1:]:
            value[keys[index]] = with_tuples(value[keys[index]], inside)
        return tuple(value) if layout[0] else value
    return value


def with_lists(value: Any) -> Any:
    """Replace tuples by lists, since a message without a declared type cannot contain tuples."""
    if type(value) in {dict, Output}:
        return {key: with_lists(item) for key, item in value.items()}
    return [*map(with_lists, value)] if type(value) in {list, tuple} else value
