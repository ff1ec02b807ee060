"""Finds the names of the objects that outlive an agent's turns, such as its clients and its module's variables. No I/O.

A function that reads a global variable does not make that part of its identity. A method of such an object, or a
closure that holds it, is only another spelling of the same call.
"""

from __future__ import annotations

import inspect
import sys
from collections import deque
from contextlib import suppress
from functools import lru_cache
from types import CellType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from participant.agents.steps.heuristics.forms import is_library_module
from participant.agents.steps.objects import attributes_of, has_only_attributes

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from participant.agents.steps.objects import Fixtures

_CACHED_FUNCTION: Final[Any] = type(lru_cache(id))
_PATH_DEPTH_MAX: Final = 3
"""Enough for ``services.client.chat.completions``."""
_PATH_OBJECTS_MAX: Final = 500
"""For each module. The search blocks the event loop, for about a millisecond at this size."""


def long_lived_name(agent: object, fixtures: Fixtures | None, module: str, value: object) -> str:
    """Return the name of a long-lived object, and "" for any other.

    Args:
        agent: The agent whose turn it is.
        fixtures: What it held before its first message. None until then.
        module: The module of the step's function.
        value: Any object.
    """
    if fixtures is None:
        if name := _name_in(vars(agent), value):
            return f"self.{name}"
    elif name := fixtures.name_of(value):
        return name
    for home in dict.fromkeys((type(agent).__module__, module, type(value).__module__)):
        if name := _name_in(getattr(sys.modules.get(home), "__dict__", {}), value):
            return name
    for cls in type(agent).__mro__:
        if cls.__module__ in {"builtins", "participant.agents.agent"}:
            continue
        if name := _name_in(vars(cls), value):
            return f"self.{name}"
        if "<locals>" in cls.__qualname__:
            for name, captured in _captured_by(cls):
                if captured is value:
                    return name
    return ""


def long_lived_path(agent: object, fixtures: Fixtures | None, value: object) -> str:
    """Return the attributes that lead from a long-lived object to this one, or "". See `long_lived_name`.

    The variables of all the program's modules count, since a client often has a module of its own.
    An index is no part of a path: ``CLIENTS[tenant]`` is another client in each round of a loop.
    """
    roots = {f"self.{name}": root for name, root in vars(type(agent)).items()}
    if fixtures is None:
        roots |= {f"self.{name}": root for name, root in vars(agent).items() if not name.startswith("_cc_")}
    else:
        roots |= fixtures.by_name()
    if path := _path_from(roots, agent, value):
        return path
    home = type(agent).__module__
    for module in dict.fromkeys((home, *_program_modules(home.partition(".")[0], len(sys.modules)))):
        namespace = dict(getattr(sys.modules.get(module), "__dict__", {}))
        namespace |= dict(_cached_results(namespace))
        if path := _name_in(namespace, value) or _path_from(namespace, agent, value):
            return path
    return ""


def _cached_results(namespace: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    """The objects that factories such as ``@functools.cache def get_client()`` have made. No factory runs."""
    for name, factory in namespace.items():
        if type(factory) is _CACHED_FUNCTION and factory.cache_info().currsize == 1:
            with suppress(ValueError):  # a built-in class has no signature
                if not inspect.signature(factory).parameters:
                    yield f"{name}()", factory()


def _path_from(roots: Mapping[str, object], agent: object, value: object) -> str:
    pending = deque((name, root, 1) for name, root in roots.items() if not name.startswith("__") and _has_parts(root))
    seen = {id(agent), *(id(root) for _, root, _ in pending)}
    for _ in range(_PATH_OBJECTS_MAX):
        if not pending:
            break
        path, holder, depth = pending.popleft()
        for name, part in attributes_of(holder).items():
            if part is value:
                return f"{path}.{name}"
            if depth < _PATH_DEPTH_MAX and id(part) not in seen and _has_parts(part):
                seen.add(id(part))
                pending.append((f"{path}.{name}", part, depth + 1))
    return ""


@lru_cache(16)
def _program_modules(package: str, _module_count: int) -> list[str]:
    """The names of the modules that belong to no library. An import changes the count, and so renews the list."""
    return sorted(name for name in list(sys.modules) if not is_library_module(name, package))


def _has_parts(value: object) -> bool:
    cls: Any = type(value)
    is_definition = issubclass(cls, type | ModuleType | FunctionType)
    return not is_definition and has_only_attributes(cls) and not hasattr(cls, "__cleancut_parts__")


def _name_in(namespace: Mapping[str, object], value: object) -> str:
    if id(value) not in map(id, namespace.values()):
        return ""
    return next((name for name, other in list(namespace.items()) if other is value), "")


def _captured_by(cls: type) -> Iterator[tuple[str, object]]:
    """The variables of the function that defines a class. They are the globals of its methods."""
    for method in vars(cls).values():
        if type(method) is FunctionType:
            cells: tuple[CellType, ...] = method.__closure__ or ()
            for name, cell in zip(method.__code__.co_freevars, cells, strict=True):
                with suppress(ValueError):  # not assigned yet
                    yield name, cell.cell_contents
