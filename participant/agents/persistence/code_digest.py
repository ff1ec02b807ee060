"""Computes a digest of an agent class's code. Steps record it, and a stopped agent resumes when it changes.

It covers the class, its bases, and the functions, classes and constants that their code refers to, including those in
other modules of the application. An installed library counts by its version. Comments, line numbers and paths do not.

For a stopped agent, a false positive costs one more attempt. A change that is missed, such as a setting in a
file, needs ``cleancut agent resume``.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import cached_property, lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Final

from blake3 import blake3

from participant.agents.failures.policies import DeadLetter, Retry, Stop
from participant.agents.messaging.typed import members_of

_CONSTANT: Final = (type(None), int, float, complex, str, bytes, Decimal, re.Pattern, Retry, DeadLetter, Stop)
_OURS: Final = frozenset({"cleancut", "participant", "protocol"})
_UNVERSIONED: Final = _OURS | {"simulations"}
"""Editing Cleancut itself changes neither a program's code version nor the bytes of a simulated run."""
OBJECT_READERS: Final[list[Callable[[object], list[object]]]] = []
"""Adapters add functions here that return the prompts and user functions inside a framework's object."""
_OBJECTS_MAX: Final = 50_000
"""At most this many objects are visited, breadth first. That takes about 50 ms."""


@lru_cache(1024)
def code_digest(cls: type) -> str:
    """The digest of an agent class and its message types. It is computed once per process."""
    return _digest([cls, *getattr(cls, "__cleancut_handlers__", ())], cls.__module__)


@lru_cache(4096)
def code_version(program: tuple[object, ...], module: str) -> int:
    """The code version that is recorded with a step. It is computed once per process, and is never 0.

    Args:
        program: The result of the agent's ``__cleancut_program__``.
        module: Defines the step's function, which the class may reach only through an object that it was given.
    """
    digests = [_module_digest(module), *map(_part_digest, program)]
    return int.from_bytes(blake3(" ".join(digests).encode()).digest(length=6)) + 1


@lru_cache(1024)
def _part_digest(part: object) -> str:
    module = getattr(part, "__module__", None) or ""
    if module.partition(".")[0] in _UNVERSIONED:
        return ""
    return _digest([part], module, with_names=True)


def _module_digest(name: str) -> str:
    """A digest of the functions and methods that a module defines. Its variables do not count."""
    if name.partition(".")[0] in _UNVERSIONED or name not in sys.modules:
        return ""
    members = list(vars(sys.modules[name]).values())
    for member in tuple(members):
        if issubclass(type(member), type) and member.__module__ == name:
            members += members_of(member).values()
    parts: list[object] = []
    for member in members:
        if type(member) in (FunctionType, staticmethod, classmethod) and getattr(member, "__module__", "") == name:
            function = inspect.unwrap(member)
            if type(function) is FunctionType:
                parts += (function.__qualname__, function.__code__)
    return _digest(parts, name)


@lru_cache(1024)
def start_digest(cls: type) -> str:
    """A short digest of ``on_start``, and of the class's methods and constants that it refers to."""
    return _digest([_as_constant(*member) for member in _of_start(cls).items()], cls.__module__)[:8]


def _of_start(cls: type) -> dict[str, object]:
    members: dict[str, object] = {}
    names = ["on_start"]
    for name in names:
        for base in (base for base in cls.__mro__ if name in vars(base)):
            member = members_of(base)[name]
            member = members[f"{len(members)} {name}"] = (
                inspect.unwrap(member) if type(member) is FunctionType else member
            )
            if type(member) is FunctionType:
                names += [other for other in dict.fromkeys(code_names(member.__code__)) if other not in names]
    return members


def _digest(queue: list[object], module: str, *, with_names: bool = False) -> str:
    hasher = blake3()
    own_package = module.partition(".")[0]
    seen: set[int] = set()
    for part in queue:
        # `isinstance` would ask a proxy object for its class, which runs its code.
        if issubclass(type(part), _CONSTANT):
            hasher.update(_text_of(part).encode() + b"\0")
        elif id(part) not in seen and len(queue) < _OBJECTS_MAX:
            seen.add(id(part))
            queue.extend(_parts(part, own_package))
            if with_names and type(part) is FunctionType:
                queue.append(part.__qualname__)  # two functions of one library differ in nothing else
    return hasher.hexdigest(length=16)


def _text_of(constant: object) -> str:
    if type(constant) is Retry:
        # Every workflow has a policy. A field that version 0.6.0 lacks must not make an upgrade look like an edit.
        return ascii(constant).replace(", overtake=False", "")
    return hex(constant) if type(constant) is int else ascii(constant)


def _parts(value: object, own_package: str) -> Iterator[object]:
    if type(value) is FunctionType:
        yield vars(value).get("__wrapped__")
        version = _library_version(value.__globals__.get("__name__"), own_package)
        yield from _of_function(value, own_package) if version is None else (version,)
    elif issubclass(type(value), type) and isinstance(value, type):
        version = _library_version(value.__module__, own_package)
        yield from _of_class(value) if version is None else (version,)
    elif type(value) is CodeType:
        yield from (value.co_code, *value.co_names, *value.co_consts)
    elif type(value) is tuple:
        yield from value
    elif type(value) is frozenset:
        yield from sorted(ascii(item) for item in value if issubclass(type(item), _CONSTANT))
    else:
        yield from _inside(value)


def _inside(value: object) -> Iterator[object]:
    """The code behind a wrapper or an instance."""
    kind = type(value)
    if kind in (staticmethod, classmethod, MethodType, property, partial, cached_property, type(code_digest)):
        yield from (getattr(value, name, None) for name in ("__func__", "fget", "func", "__wrapped__"))
    else:
        yield kind
        for read in OBJECT_READERS:
            yield from read(value)


def _of_class(cls: type) -> Iterator[object]:
    yield from cls.__bases__
    generated = vars(cls).get("__cleancut_not_code__", ())
    for name, value in members_of(cls).items():
        if name not in generated and (not name.startswith("__") or type(value) is FunctionType):
            yield from (name, _as_constant(name, value))


def _of_function(function: FunctionType, own_package: str) -> Iterator[object]:
    yield from (function.__code__, function.__defaults__, *(function.__kwdefaults__ or {}).values())
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # the variable has no value yet
            yield None
    names = tuple(dict.fromkeys(code_names(function.__code__)))
    namespaces = [function.__globals__]
    for namespace in namespaces:
        for name in filter(namespace.__contains__, names):
            value = namespace[name]
            if type(value) is not ModuleType:
                yield _as_constant(name, value)
            elif (version := _library_version(value.__name__, own_package)) is not None:
                yield version
            elif all(vars(value) is not known for known in namespaces):
                namespaces.append(vars(value))


def _as_constant(name: str, value: object) -> object:
    """A dict, list or set counts by its contents only if its name is upper case. Others are treated as variables."""
    if name.isupper():
        if type(value) is dict:
            return tuple(value.items())
        if type(value) is list:
            return tuple(value)
        if type(value) is set:
            return frozenset(value)
    return value


def code_names(code: CodeType) -> Iterator[str]:
    """The globals and attributes that code names, also in its inner functions."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from code_names(constant)


def is_application_module(module: str, own_package: str) -> bool:
    """Whether a module is part of the program that `own_package` belongs to, and not of a library."""
    return _library_version(module, own_package) is None


def _library_version(module: object, own_package: str) -> str | None:
    """The version of the library that a module belongs to; None: it is a module of the program."""
    package = str(module).partition(".")[0]
    if package == own_package:
        return None
    if package in _OURS or package in sys.stdlib_module_names:
        return ""
    namespace = getattr(sys.modules.get(package), "__dict__", {})
    installed = "-packages" in str(namespace.get("__file__") or namespace.get("__path__"))
    return str(namespace.get("__version__", "")) if installed else None
