"""LangGraph's serializer makes lists of tuples. A run that goes on after a crash needs them as they were."""

# ruff: noqa: ANN401 - the values of any graph

from __future__ import annotations

from typing import Any, Final

from langgraph.types import Command, Overwrite, Send

from cleancut.langgraph.output import Output

_WRAPS: Final[dict[type, str]] = {Send: "arg", Command: "update", Overwrite: "value"}
_HOLDERS: Final = {tuple, list, dict, *_WRAPS}


def tuples_in(value: Any) -> list[Any]:
    """Whether it is a tuple, and then the same with its position for each item that has one. Empty: there is none."""
    if (cls := type(value)) not in _HOLDERS:
        return []
    if cls in _WRAPS:
        return tuples_in(getattr(value, _WRAPS[cls]))
    items = enumerate(value.values() if cls is dict else value)
    inside = [[at, found] for at, each in items if type(each) in _HOLDERS and (found := tuples_in(each))]
    return [cls is tuple, *inside] if inside or cls is tuple else []


def with_tuples(value: Any, found: list[Any]) -> Any:
    """A loaded value with the tuples that `tuples_in` has found in it."""
    if name := _WRAPS.get(type(value)):
        object.__setattr__(value, name, with_tuples(getattr(value, name), found))
    elif type(value) in {list, dict}:
        keys = [*value] if type(value) is dict else range(len(value))
        for at, inside in found[1:]:
            value[keys[at]] = with_tuples(value[keys[at]], inside)
        return tuple(value) if found[0] else value
    return value


def with_lists(value: Any) -> Any:
    """A value with lists in place of its tuples. A message without a declared type cannot have those."""
    if type(value) in {dict, Output}:
        return {key: with_lists(each) for key, each in value.items()}
    return [*map(with_lists, value)] if type(value) in {list, tuple} else value
