"""Distinguishes step functions that have the same name, such as ``charges.create`` and ``refunds.create``. No I/O.

A step's *owner* says where its function is defined. A different owner alone does not make it a different step, since a
deploy may move a function or rename its class. It is a different step only if both functions exist in the program.
"""

from __future__ import annotations

import functools
import inspect
import sys
from types import CodeType
from typing import TYPE_CHECKING, Any, Final

from blake3 import blake3

from participant.agents.steps.errors import class_name, classes_named

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_CLASS: Final = "class"
_FUNCTION: Final = "function"
_LOCAL: Final = "local"
_LOCALS: Final = ".<locals>."


def owner_of(function: Callable[..., Any]) -> str:
    """``class shop:Refunds``, ``function shop:create``, or for a lambda ``local shop:Shop.on_buy`` and a digest."""
    while isinstance(function, functools.partial):
        function = function.func
    bound = getattr(function, "__self__", None)
    if bound is not None and not inspect.ismodule(bound):
        return f"{_CLASS} {class_name(bound if isinstance(bound, type) else type(bound))}"
    function = inspect.unwrap(function)
    if not inspect.isfunction(function):
        return ""
    module = function.__module__
    path = function.__qualname__
    enclosing = path.rpartition(".")[0]
    if enclosing.endswith("<locals>"):
        return f"{_LOCAL} {module}:{path.partition(_LOCALS)[0]} {_digest(function.__code__)}"
    return f"{_CLASS} {module}:{enclosing}" if enclosing else f"{_FUNCTION} {module}:{path}"


def with_class(name: str, owner: str) -> str:
    """Qualify a method's step name as ``Class.name``. Returns "" if it is not a method, or is already qualified."""
    return (
        f"{owner.rpartition(':')[2].rpartition('.')[2]}.{name}" if owner.startswith(_CLASS) and "." not in name else ""
    )


def is_another(recorded: str, owner: str) -> bool:
    """Whether a step of the same name was that of another function."""
    return recorded != owner and bool(recorded and owner) and _is_another(recorded, owner)


@functools.lru_cache(maxsize=1024)
def _is_another(recorded: str, owner: str) -> bool:
    kind, _, old_path = recorded.partition(" ")
    new_kind, _, new_path = owner.partition(" ")
    if kind != new_kind:
        return False
    if kind == _CLASS:
        ours = classes_named(new_path, object)
        theirs = classes_named(old_path, object)
        related = any(new in old.__mro__ or old in new.__mro__ for new in ours for old in theirs)
        return bool(theirs) and not related
    if kind == _FUNCTION:
        return _find(old_path) is not None and _find(old_path) is not _find(new_path)
    path, _, digest = old_path.rpartition(" ")
    code = getattr(_find(path), "__code__", None)
    return digest != new_path.rpartition(" ")[2] and code is not None and digest in map(_digest, _within(code))


def module_of(owner: str) -> str:
    """The module that an owner names, or "" if it names none."""
    place, colon, _ = owner.partition(":")
    return place.rpartition(" ")[2] if colon else ""


def _find(path: str) -> Any:  # noqa: ANN401 - whatever has that name
    module, _, names = path.partition(":")
    resolved: Any = sys.modules.get(module)
    for name in names.split("."):
        resolved = inspect.getattr_static(resolved, name, None)
    return None if resolved is None else inspect.unwrap(resolved)


def _within(code: CodeType) -> Iterator[CodeType]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _within(constant)


def _digest(code: CodeType) -> str:
    """A digest of the names that the code uses. Its line number and bytecode would change with each deploy."""
    return blake3(" ".join((code.co_name, *(code.co_names or code.co_freevars))).encode()).hexdigest(length=4)
