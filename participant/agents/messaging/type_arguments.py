"""Finds the arguments of a generic message from its values. A frozen instance of ``Page[User]`` does not keep them. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from types import NoneType, UnionType
from typing import Any, TypeVar, Union, get_args, get_origin, get_type_hints

from participant.agents.messaging.message_types import is_message_type
from participant.state.encoding.models import is_pydantic


def with_arguments(value: object) -> Any:  # noqa: ANN401 - a class, or a generic one with its arguments
    """``Page[User]`` for a page of users; the bare class if it is not generic, or if the values do not tell."""
    cls: Any = type(value)
    parameters = getattr(cls, "__parameters__", ())
    if not parameters or is_pydantic(cls):
        return cls
    said = getattr(value, "__orig_class__", None)
    if said is not None:
        return said
    found: dict[TypeVar, set[Any]] = {}
    for name, hint in _hints(cls).items():
        _match(hint, getattr(value, name, None), found)
    # A list does not tell whether it is a list[int] or a list[int | str]. The receiver's handler does.
    if any(len(found.get(each, ())) != 1 or found[each] & {list, dict, NoneType} for each in parameters):
        return cls
    return cls[tuple(found[each].pop() for each in parameters)]


@lru_cache(1024)
def _hints(cls: type) -> dict[str, Any]:
    try:
        return get_type_hints(cls)
    except NameError:
        return {}  # making its schema then says which name is missing


def _match(hint: object, value: object, found: dict[TypeVar, set[Any]]) -> None:
    """Note the types of the values that stand where the annotation has type variables."""
    if isinstance(hint, TypeVar):
        found.setdefault(hint, set()).add(with_arguments(value))
        return
    arguments, origin = get_args(hint), get_origin(hint)
    if value is None or not arguments or not getattr(hint, "__parameters__", ()):
        return
    pairs: list[tuple[object, object]] = []
    if origin in (Union, UnionType):
        pairs = [] if type(value) in arguments else [(each, value) for each in arguments]
    elif is_message_type(origin):
        for each, inner in zip(arguments, get_args(with_arguments(value)), strict=False):
            if isinstance(each, TypeVar):
                found.setdefault(each, set()).add(inner)
    elif isinstance(value, Mapping):
        pairs = [pair for item in value.items() for pair in zip(arguments, item, strict=False)]
    elif isinstance(value, tuple) and origin is tuple and arguments[-1] is not ...:
        pairs = list(zip(arguments, value, strict=False))
    elif isinstance(value, Collection):
        pairs = [(arguments[0], each) for each in value]
    for inner, part in pairs:
        _match(inner, part, found)
