"""A digest of the code of an agent's class. A stopped agent starts again when it changes, and steps record it.

It covers the class and its bases, and what their code names: functions, classes and constants, also in other modules of
the program. Of an installed library it covers the version. Comments, line numbers and paths do not count.

For a stopped agent, a change that is seen needlessly costs one more try. One that is missed, such as a setting in a
file, needs ``cleancut agent resume``.
"""

from __future__ import annotations

import inspect
import re
import sys
from decimal import Decimal
from functools import cached_property, lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Final

from blake3 import blake3

from participant.agents.failures.policies import DeadLetter, Retry, Stop

if TYPE_CHECKING:
    from collections.abc import Iterator

_CONSTANT: Final = (type(None), int, float, complex, str, bytes, Decimal, re.Pattern, Retry, DeadLetter, Stop)
_OURS: Final = frozenset({"cleancut", "participant", "protocol"})
_UNVERSIONED: Final = _OURS | {"simulations"}
"""Editing Cleancut itself changes neither a program's code version nor the bytes of a simulated run."""
_OBJECTS_MAX: Final = 50_000
"""So many are looked at, the nearest first. That takes about 50 ms."""


@lru_cache(1024)
def code_digest(cls: type) -> str:
    """The digest. It is computed once in a process."""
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
            members += vars(member).values()
    found: list[object] = []
    for member in members:
        if type(member) in (FunctionType, staticmethod, classmethod) and getattr(member, "__module__", "") == name:
            function = inspect.unwrap(member)
            if type(function) is FunctionType:
                found += (function.__qualname__, function.__code__)
    return _digest(found, name)


@lru_cache(1024)
def start_digest(cls: type) -> str:
    """A shorter one of ``on_start`` alone, with the methods and constants of the class that it names."""
    return _digest([_as_constant(*each) for each in _of_start(cls).items()], cls.__module__)[:8]


@lru_cache(1024)
def start_functions(cls: type) -> list[FunctionType]:
    """The functions among these, without their decorators."""
    return [each for each in _of_start(cls).values() if type(each) is FunctionType]


@lru_cache(1024)
def starts_schedules(cls: type) -> bool:
    """Whether one of them may call `Context.every`."""
    return any("every" in code_names(each.__code__) for each in start_functions(cls))


def _of_start(cls: type) -> dict[str, object]:
    found: dict[str, object] = {}
    names = ["on_start"]
    for name in names:
        for base in (base for base in cls.__mro__ if name in vars(base)):
            each = vars(base)[name]
            each = found[f"{len(found)} {name}"] = inspect.unwrap(each) if type(each) is FunctionType else each
            if type(each) is FunctionType:
                names += [other for other in dict.fromkeys(code_names(each.__code__)) if other not in names]
    return found


def _digest(found: list[object], module: str, *, with_names: bool = False) -> str:
    hasher = blake3()
    home = module.partition(".")[0]
    seen: set[int] = set()
    for each in found:
        # `isinstance` would ask a proxy object for its class, which runs its code.
        if issubclass(type(each), _CONSTANT):
            hasher.update((hex(each) if type(each) is int else ascii(each)).encode() + b"\0")
        elif id(each) not in seen and len(found) < _OBJECTS_MAX:
            seen.add(id(each))
            found.extend(_parts(each, home))
            if with_names and type(each) is FunctionType:
                found.append(each.__qualname__)  # two functions of one library differ in nothing else
    return hasher.hexdigest(length=16)


def _parts(thing: object, home: str) -> Iterator[object]:
    if type(thing) is FunctionType:
        yield vars(thing).get("__wrapped__")
        version = _library_version(thing.__globals__.get("__name__"), home)
        yield from _of_function(thing, home) if version is None else (version,)
    elif issubclass(type(thing), type) and isinstance(thing, type):
        version = _library_version(thing.__module__, home)
        yield from _of_class(thing) if version is None else (version,)
    elif type(thing) is CodeType:
        yield from (thing.co_code, *thing.co_names, *thing.co_consts)
    elif type(thing) is tuple:
        yield from thing
    elif type(thing) is frozenset:
        yield from sorted(ascii(each) for each in thing if issubclass(type(each), _CONSTANT))
    else:
        yield from _inside(thing)


def _inside(thing: object) -> Iterator[object]:
    """The code behind a wrapper or an instance."""
    kind = type(thing)
    if kind in (staticmethod, classmethod, MethodType, property, partial, cached_property, type(code_digest)):
        yield from (getattr(thing, name, None) for name in ("__func__", "fget", "func", "__wrapped__"))
    else:
        yield kind


def _of_class(cls: type) -> Iterator[object]:
    yield from cls.__bases__
    for name, value in tuple(vars(cls).items()):
        if not name.startswith("__") or type(value) is FunctionType:
            yield from (name, _as_constant(name, value))


def _of_function(function: FunctionType, home: str) -> Iterator[object]:
    yield from (function.__code__, function.__defaults__, *(function.__kwdefaults__ or {}).values())
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # the variable has no value yet
            yield None
    names = tuple(dict.fromkeys(code_names(function.__code__)))
    spaces = [function.__globals__]
    for space in spaces:
        for name in filter(space.__contains__, names):
            value = space[name]
            if type(value) is not ModuleType:
                yield _as_constant(name, value)
            elif (version := _library_version(value.__name__, home)) is not None:
                yield version
            elif all(vars(value) is not known for known in spaces):
                spaces.append(vars(value))


def _as_constant(name: str, value: object) -> object:
    """A table counts with its contents only if it is named in capitals. Others are taken for variables."""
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


def _library_version(module: object, home: str) -> str | None:
    """The version of the library that a module belongs to; None: it is a module of the program."""
    package = str(module).partition(".")[0]
    if package == home:
        return None
    if package in _OURS or package in sys.stdlib_module_names:
        return ""
    space = getattr(sys.modules.get(package), "__dict__", {})
    installed = "-packages" in str(space.get("__file__") or space.get("__path__"))
    return str(space.get("__version__", "")) if installed else None
