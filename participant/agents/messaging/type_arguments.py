"""Infers the type arguments of a generic message from its values. A frozen ``Page[User]`` does not store them."""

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
    declared = getattr(value, "__orig_class__", None)
    if declared is not None:
        return declared
    bindings: dict[TypeVar, set[Any]] = {}
    for name, hint in _hints(cls).items():
        _match(hint, getattr(value, name, None), bindings)
    # A list does not tell whether it is a list[int] or a list[int | str]. The receiver's handler does.
    if any(
        len(bindings.get(parameter, ())) != 1 or bindings[parameter] & {list, dict, NoneType}
        for parameter in parameters
    ):
        return cls
    return cls[tuple(bindings[parameter].pop() for parameter in parameters)]


@lru_cache(1024)
def _hints(cls: type) -> dict[str, Any]:
    try:
        return get_type_hints(cls)
    except NameError:
        return {}  # building its schema then reports the missing name


def _match(hint: object, value: object, bindings: dict[TypeVar, set[Any]]) -> None:
    """Record the type of each value that appears where the annotation has a type variable."""
    if isinstance(hint, TypeVar):
        bindings.setdefault(hint, set()).add(with_arguments(value))
        return
    arguments = get_args(hint)
    origin = get_origin(hint)
    if value is None or not arguments or not getattr(hint, "__parameters__", ()):
        return
    pairs: list[tuple[object, object]] = []
    if origin in (Union, UnionType):
        pairs = [] if type(value) in arguments else [(member, value) for member in arguments]
    elif is_message_type(origin):
        for argument, inner in zip(arguments, get_args(with_arguments(value)), strict=False):
            if isinstance(argument, TypeVar):
                bindings.setdefault(argument, set()).add(inner)
    elif isinstance(value, Mapping):
        pairs = [pair for item in value.items() for pair in zip(arguments, item, strict=False)]
    elif isinstance(value, tuple) and origin is tuple and arguments[-1] is not ...:
        pairs = list(zip(arguments, value, strict=False))
    elif isinstance(value, Collection):
        pairs = [(arguments[0], item) for item in value]
    for inner, part in pairs:
        _match(inner, part, bindings)
