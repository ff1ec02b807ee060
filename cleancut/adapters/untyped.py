"""Encodes a value by the classes that its parts have, ignoring their annotations.

Python does not enforce annotations, so a working application may keep ``None`` in a ``list[str]`` field of its
context. Its attributes also have no declared type that would tell a set from a list, or a date from a string.

A value becomes a tree of ``[class name, content]`` nodes. Decoding looks classes up in loaded modules only.
"""

# ruff: noqa: ANN401 - any value

from __future__ import annotations

import dataclasses
import sys
from enum import Enum
from pathlib import PosixPath, PurePosixPath, PureWindowsPath, WindowsPath
from typing import Any, Final

import msgspec

from participant.agents.calls.answer_types import schema_of
from participant.state.encoding.exact import LEAVES
from participant.state.encoding.models import is_pydantic
from participant.state.encoding.schema import check_size
from protocol.errors import Unsavable

PREFIX: Final = b"\xc1"
"""Starts every encoding. No msgpack value starts with this byte."""
_SCALARS: Final = {cls.__name__: cls for cls in LEAVES.values()}
_COLLECTIONS: Final[dict[str, type]] = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}
_PATHS: Final[dict[str, type]] = {cls.__name__: cls for cls in (PosixPath, WindowsPath, PurePosixPath, PureWindowsPath)}


def encode(value: object) -> bytes | None:
    """Encode a value, or return None if it holds anything but data, such as a connection."""
    try:
        data = PREFIX + msgspec.msgpack.encode(_to_node(value))
        check_size(data, len(data), "a tool", "value")
        decode(data)  # An unreadable value would fail every later message of its conversation.
    except Unsavable, TypeError, ValueError, AttributeError, RecursionError:
        return None
    return data


def decode(data: bytes) -> Any:
    """Rebuild the value that `encode` was given."""
    return _from_node(msgspec.msgpack.decode(data.removeprefix(PREFIX)))


def _to_node(value: Any) -> list[Any]:
    cls: type = type(value)
    if cls in _SCALARS.values():
        return [cls.__name__, schema_of(cls).encode(value, "a tool", "value")]
    if cls in _COLLECTIONS.values():
        items = [_to_node(item) for item in value]
        if isinstance(value, set | frozenset):
            items.sort(key=msgspec.msgpack.encode)  # Changes are detected by comparing encodings.
        return [cls.__name__, items]
    if cls in _PATHS.values():
        return [cls.__name__, str(value)]
    if cls is dict:
        return ["dict", [[_to_node(key), _to_node(item)] for key, item in value.items()]]
    return [f"{cls.__module__}:{cls.__qualname__}", _to_node(_state_of(value))]


def _state_of(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if is_pydantic(type(value)):
        return value.__getstate__()
    if dataclasses.is_dataclass(type(value)):
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        return fields | getattr(value, "__dict__", {})
    raise TypeError(f"a {type(value).__name__} is not data")


def _from_node(node: list[Any]) -> Any:
    name, content = node
    if name in _SCALARS:
        return schema_of(_SCALARS[name]).read(content)
    if name in _COLLECTIONS:
        return _COLLECTIONS[name](_from_node(item) for item in content)
    if name in _PATHS:
        return _PATHS[name](content)
    if name == "dict":
        return {_from_node(key): _from_node(item) for key, item in content}
    return _instance(name, _from_node(content))


def _instance(name: str, state: Any) -> Any:
    """Rebuild an object without validation. A field that was added since it was saved gets its default."""
    module, _, path = name.partition(":")
    cls: Any = sys.modules.get(module)
    for part in path.split("."):
        cls = getattr(cls, "__dict__", {}).get(part)
    if isinstance(cls, type):
        if issubclass(cls, Enum):
            return cls(state)
        if issubclass(cls, msgspec.Struct):
            return cls(**{field: state[field] for field in cls.__struct_fields__ if field in state})
        if is_pydantic(cls):
            return _model(cls, state)
        if dataclasses.is_dataclass(cls):
            return _dataclass(cls, state)
    raise ValueError(f"Cannot restore a saved {path}: the class was not found. Import {module}, and define it there.")


def _model(cls: Any, state: dict[str, Any]) -> Any:
    values = state["__dict__"]
    for name, field in cls.model_fields.items():
        if name not in values and not field.is_required():
            values[name] = field.get_default(call_default_factory=True)
    model = cls.__new__(cls)
    model.__setstate__(state)
    return model


def _dataclass(cls: Any, values: dict[str, Any]) -> Any:
    for field in dataclasses.fields(cls):
        if field.name in values:
            continue
        if field.default_factory is not dataclasses.MISSING:
            values[field.name] = field.default_factory()
        elif field.default is not dataclasses.MISSING:
            values[field.name] = field.default
    instance = object.__new__(cls)
    for name, value in values.items():
        # A class with slots has no place for a field that a deploy has removed.
        if hasattr(instance, "__dict__") or hasattr(cls, name):
            object.__setattr__(instance, name, value)
    return instance
