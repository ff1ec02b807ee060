"""Records an error that a handler has seen, and makes it again for a later run. Pure.

It comes back as its own class if the program has imported that, else as its nearest base. Nothing is imported by a stored
name, and no constructor of the user's runs. It has its text, and those arguments and attributes that are plain data.
"""

from __future__ import annotations

import contextlib
import sys
from pathlib import PurePath
from typing import Any, Final

import msgspec

_TEXT_CHARS_MAX: Final = 16_384
_VALUE_BYTES_MAX: Final = 65_536
_DEPTH_MAX: Final = 8
_MEMBERS_MAX: Final = 256


class _Recorded(msgspec.Struct, array_like=True, frozen=True):
    classes: list[str]
    """Its own first, then its bases."""
    text: str
    arguments: list[Any] | None
    """None: they are no plain data."""
    attributes: dict[str, Any]
    members: list[_Recorded]
    """Of an exception group."""


_decode: Final = msgspec.msgpack.Decoder(_Recorded).decode


def encode_error(error: BaseException) -> bytes:
    """The error as it is recorded."""
    return msgspec.msgpack.encode(_recorded(error, _DEPTH_MAX))


def decode_error(data: bytes) -> Exception:
    """An error like the one that was recorded."""
    return _made(_decode(data))


def class_name(cls: type) -> str:
    """The name by which `classes_named` finds a class. It is the same for ``python shop.py`` and ``import shop``."""
    module = cls.__module__
    if module == "__main__":
        main = sys.modules[module]
        spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", None)
        module = spec.name if spec is not None else PurePath(file).stem if file else module
    return f"{module}:{cls.__qualname__}"


def classes_named(name: str, base: type) -> list[type]:
    """Subclasses of `base` with this name that the program has. Of a class that was defined again, the newest comes first."""
    module, _, qualified = name.partition(":")
    waiting, seen, found = [base], {id(base)}, []
    while waiting:
        cls = waiting.pop()
        if cls.__qualname__ == qualified and (cls.__module__ == module or class_name(cls) == name):
            found.append(cls)
        subclasses: list[type] = type.__subclasses__(cls)
        below = [each for each in subclasses if id(each) not in seen]
        seen.update(map(id, below))
        waiting += below
    return found


def _recorded(error: BaseException, depth: int) -> _Recorded:
    members = error.exceptions[:_MEMBERS_MAX] if isinstance(error, BaseExceptionGroup) and depth else ()
    attributes = dict(vars(error))
    if isinstance(error, OSError) and error.filename is not None:
        attributes["filename"] = error.filename
    text = error.message if isinstance(error, BaseExceptionGroup) else _text(error) or ""
    return _Recorded(
        [class_name(cls) for cls in type(error).__mro__ if issubclass(cls, Exception)],
        text[:_TEXT_CHARS_MAX].encode(errors="backslashreplace").decode(),
        list(error.args) if _is_plain(list(error.args)) else None,
        {name: value for name, value in attributes.items() if _is_plain(value)},
        [_recorded(each, depth - 1) for each in members],
    )


def _is_plain(value: object) -> bool:
    try:
        data = msgspec.msgpack.encode(value)
        return len(data) <= _VALUE_BYTES_MAX and bool(msgspec.msgpack.decode(data) == value)
    except Exception:  # noqa: BLE001 - any value, with any __eq__
        return False


def _text(error: BaseException) -> str | None:
    try:
        return str(error)
    except Exception:  # noqa: BLE001 - the user's __str__
        return None


def _made(recorded: _Recorded) -> Exception:
    for name in recorded.classes:
        for cls in classes_named(name, Exception):
            # Some classes cannot be made like this, such as pydantic's. Their base is taken.
            with contextlib.suppress(Exception):
                if "_stands_in" not in vars(cls):
                    return _as(cls, recorded)
    return Exception(recorded.text)


def _as(cls: Any, recorded: _Recorded) -> Exception:  # noqa: ANN401 - any class of errors
    error = _filled(cls, recorded)
    if recorded.members or _text(error) == recorded.text:
        return error
    # Its text comes from something that could not be kept, such as a response.
    names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "_stands_in": True}
    return _filled(type(cls)(cls.__name__, (cls,), {**names, "__str__": lambda _: recorded.text}), recorded)


def _filled(cls: Any, recorded: _Recorded) -> Exception:  # noqa: ANN401 - as above
    arguments = [recorded.text] if recorded.arguments is None else recorded.arguments
    if recorded.members:
        arguments = [recorded.text, [_made(each) for each in recorded.members]]
    builtin = next(base for base in cls.__mro__ if base.__module__ == "builtins")
    error: Exception = builtin.__new__(cls, *arguments)
    builtin.__init__(error, *arguments)
    for name, value in recorded.attributes.items():
        object.__setattr__(error, name, value)
    return error
