"""Tells functions of one name apart, such as ``charges.create`` and ``refunds.create``. Pure.

A step's *owner* says where its function is defined. Another owner alone does not make another step, since a deploy may
move a function or rename its class. It is another step only if the program has both functions at once.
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
    module, path = function.__module__, function.__qualname__
    around = path.rpartition(".")[0]
    if around.endswith("<locals>"):
        return f"{_LOCAL} {module}:{path.partition(_LOCALS)[0]} {_digest(function.__code__)}"
    return f"{_CLASS} {module}:{around}" if around else f"{_FUNCTION} {module}:{path}"


def with_class(name: str, owner: str) -> str:
    """The name of a method's step where another class has taken its plain name; "": it is no method, or has it."""
    return (
        f"{owner.rpartition(':')[2].rpartition('.')[2]}.{name}" if owner.startswith(_CLASS) and "." not in name else ""
    )


def is_another(recorded: str, owner: str) -> bool:
    """Whether a step of the same name was that of another function."""
    return recorded != owner and bool(recorded and owner) and _is_another(recorded, owner)


@functools.lru_cache(maxsize=1024)
def _is_another(recorded: str, owner: str) -> bool:
    (kind, _, then), (same_kind, _, now) = recorded.partition(" "), owner.partition(" ")
    if kind != same_kind:
        return False
    if kind == _CLASS:
        ours, theirs = classes_named(now, object), classes_named(then, object)
        related = any(one in other.__mro__ or other in one.__mro__ for one in ours for other in theirs)
        return bool(theirs) and not related
    if kind == _FUNCTION:
        return _find(then) is not None and _find(then) is not _find(now)
    path, _, digest = then.rpartition(" ")
    code = getattr(_find(path), "__code__", None)
    return digest != now.rpartition(" ")[2] and code is not None and digest in map(_digest, _within(code))


def module_of(owner: str) -> str:
    """The module that an owner names, or "" if it names none."""
    place, colon, _ = owner.partition(":")
    return place.rpartition(" ")[2] if colon else ""


def _find(path: str) -> Any:  # noqa: ANN401 - whatever has that name
    module, _, names = path.partition(":")
    found: Any = sys.modules.get(module)
    for name in names.split("."):
        found = inspect.getattr_static(found, name, None)
    return None if found is None else inspect.unwrap(found)


def _within(code: CodeType) -> Iterator[CodeType]:
    for each in code.co_consts:
        if isinstance(each, CodeType):
            yield each
            yield from _within(each)


def _digest(code: CodeType) -> str:
    """Of what the code calls. Its line and its bytecode would change with each deploy."""
    return blake3(" ".join((code.co_name, *(code.co_names or code.co_freevars))).encode()).hexdigest(length=4)
