"""Decides which classes can be messages, what they are called on the wire, and which handler matches one. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache
from typing import Any, Final, get_args

import msgspec

from participant.state.encoding.models import is_pydantic
from participant.state.encoding.protobuf import is_protobuf
from participant.state.encoding.schema import Schema
from protocol.errors import ConfigError

_MARK: Final = "__cleancut_message__"
NAME_LENGTH_MAX: Final = 128
RESERVED_PREFIX: Final = "cleancut."
"""The name prefix of internal messages."""


def message[C: type](name: str, *, version: int = 1, renamed_from: Sequence[str] = ()) -> Callable[[C], C]:
    """Give a message class its registered name and version. Without this, it has the class's own name and version 1.

    ::

        @message("order", version=2, renamed_from=("Order",))
        class Order(msgspec.Struct, frozen=True): ...

    Args:
        name: The type name that is sent with each message.
        version: Also sent with each message. Increase it when old messages can no longer be read.
        renamed_from: Names that this version of the type had before. Messages under these names, in flight or in an
            epoch, are read as this type.
    """
    if renamed_from and isinstance(renamed_from, str):
        renamed_from = (renamed_from,)
    for alias in (name, *renamed_from):
        if not alias or len(alias) > NAME_LENGTH_MAX or not alias.isprintable() or alias.startswith(RESERVED_PREFIX):
            raise ConfigError("message", f"{ascii(alias)[:80]} is not a valid name for a message type")
    if version < 1:
        raise ConfigError("message", f"version of {name!r} is {version}; versions start at 1")

    def mark(cls: C) -> C:
        setattr(cls, _MARK, (name, version, tuple(renamed_from)))
        return cls

    return mark


def class_of(declared: Any) -> Any:  # noqa: ANN401 - a class, or a generic one with its arguments
    """``Page`` for ``Page[User]``."""
    # `Union` is itself a class, whose `__origin__` is a descriptor.
    return declared if isinstance(declared, type) else getattr(declared, "__origin__", declared)


def is_message_type(candidate: object) -> bool:
    """Whether instances of a type can be messages."""
    cls = class_of(candidate)
    return isinstance(cls, type) and (
        issubclass(cls, msgspec.Struct) or hasattr(cls, "__dataclass_fields__") or is_pydantic(cls) or is_protobuf(cls)
    )


def shown_type(declared: Any) -> str:  # noqa: ANN401 - a class, or a generic one with its arguments
    """Format a type for display, such as ``Page[User]``."""
    name = getattr(class_of(declared), "__name__", None) or str(declared)
    arguments = get_args(declared)
    return f"{name}[{', '.join(map(shown_type, arguments))}]" if arguments else name


def named(declared: Any) -> tuple[str, int, tuple[str, ...]]:  # noqa: ANN401 - a class, or a generic one with its arguments
    """Registered name, version and former names of a message type."""
    cls = class_of(declared)
    name, version, old_names = cls.__dict__.get(_MARK, (cls.__name__, 1, ()))
    arguments = get_args(declared)
    if not arguments:
        return name, version, old_names
    inside = f"[{', '.join(map(shown_type, arguments))}]"
    return name + inside, version, tuple(old + inside for old in old_names)


def bases_of(cls: type) -> Iterator[Any]:
    """A class and its bases, nearest first. A generic base is also yielded with its arguments: ``Page[User]``."""
    for base in cls.__mro__:
        yield base
        yield from base.__dict__.get("__orig_bases__", ())


def nearest(cls: Any, among: Collection[Any]) -> Any:  # noqa: ANN401 - message types
    """The class itself, or its nearest base among these types; None: there is none."""
    if cls in among:
        return cls
    return next((base for base in bases_of(class_of(cls)) if base in among), None)


def subclasses_of(cls: Any) -> Iterator[type]:  # noqa: ANN401 - a message type
    """All direct and indirect subclasses that this process knows."""
    for subclass in type.__subclasses__(class_of(cls)):
        yield subclass
        yield from subclasses_of(subclass)


@lru_cache(1024)
def _schema_of(declared: Any) -> Schema:  # noqa: ANN401 - a message type
    """Cached: a class's schema never changes, and many participants of one process may have the same messages."""
    return Schema(declared)


class MessageType:
    """One registered type."""

    __slots__ = ("cls", "name", "old_names", "schema", "shown", "version")

    def __init__(self, cls: Any) -> None:  # noqa: ANN401 - a class, or a generic one with its arguments
        if not is_message_type(cls):
            shown = getattr(cls, "__qualname__", repr(cls))
            raise ConfigError(
                "messages", f"{shown} is neither a dataclass nor a msgspec Struct nor a pydantic or protobuf class"
            )
        self.cls = cls
        self.shown = shown_type(cls)
        self.name, self.version, self.old_names = named(cls)
        try:
            self.schema = _schema_of(cls)
        except TypeError as error:
            raise ConfigError("messages", str(error)) from None
