"""Names the objects and prompts that exist before a kind's first step in this process.

They are part of the program: a deploy may edit them, and their counters and caches differ in each process. A name is
the shortest path from a module's variable or from the hosted agent, such as ``CLERKS``, ``'ann'``. An object without a
name counts by value, which can cause a needless mismatch but never a wrong match.
"""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from functools import cache
from types import FunctionType
from typing import Any, Final, TypeGuard

from cleancut.adapters import pinned
from cleancut.adapters.identity.parts import Parts, Shape, parts_of, shape_of
from cleancut.adapters.identity.watches import Watch

_OBJECTS_MAX: Final = 20_000
"""Bounds the time for which the search holds the event loop."""
_ENTRIES_MAX: Final = 1_000
"""The entries of a larger container get no names."""
_CONTAINERS: Final = (Shape.SEQUENCE, Shape.MAPPING)


@dataclass(slots=True)
class Definition:
    """A named object. The reference keeps its `id` from being reused."""

    name: str
    value: object
    depth: int = 0
    """The number of attributes and keys in its name, after the variable."""
    original: Parts | None = None
    """The parts that a framework's object, or a container in it, had at startup."""
    watch: Watch | None = None
    """Set once it is passed in ``deps``. It lasts as long as the object, since steps of any turn may change that."""


class Definitions:
    """An index of named objects and strings, which starts as a copy of `base`."""

    def __init__(self, base: Definitions | None = None) -> None:
        self.objects: dict[int, Definition] = dict(base.objects) if base else {}
        self.strings: dict[str, str] = dict(base.strings) if base else {}
        self.context_variables: list[ContextVar[Any]] = base.context_variables if base else []
        """Those in the program's own modules."""
        self._names: set[str] = set()

    def add(self, roots: Iterable[tuple[str, object]]) -> None:
        """Name the roots and everything below them, breadth first."""
        queue: deque[tuple[str, Any, int, bool]] = deque((name, root, 0, False) for name, root in roots)
        for _ in range(len(queue) + _OBJECTS_MAX):
            if not queue:
                break
            name, value, depth, in_framework = queue.popleft()
            with suppress(Exception):  # an unreadable global must not fail a turn that never uses it
                queue.extend(self._define(name, value, depth, in_framework=in_framework))

    def _define(
        self, name: str, value: object, depth: int, *, in_framework: bool
    ) -> list[tuple[str, object, int, bool]]:
        """Name one value, and return the arguments for naming its parts."""
        shape = shape_of(value)
        if type(value) is str and value not in self.strings:
            self.strings[value] = self._unique(name)
        if shape in {Shape.SCALAR, Shape.OPAQUE} or id(value) in self.objects:
            return []
        definition = Definition(self._unique(name), value, depth)
        # Python shares equal tuples between variables.
        if not issubclass(type(value), tuple | frozenset):
            self.objects[id(value)] = definition
        in_framework = shape is Shape.FRAMEWORK or (in_framework and shape in _CONTAINERS)
        if not _has_named_parts(value, shape, in_framework=in_framework):
            return []
        parts = parts_of(value)
        if in_framework:
            definition.original = parts
        keys = sorted((key for key in parts if shape_of(key) is Shape.SCALAR), key=repr)
        return [(f"{definition.name} {key!r}", parts[key], depth + 1, in_framework) for key in keys]

    def _unique(self, name: str) -> str:
        while name in self._names:
            name += "'"
        self._names.add(name)
        return name


def _has_named_parts(value: Any, shape: Shape, *, in_framework: bool) -> bool:  # noqa: ANN401 - any variable
    if shape is Shape.SEQUENCE and not in_framework:
        return False  # the first open invoice is another one after a restart
    if shape in _CONTAINERS:
        return len(value) <= _ENTRIES_MAX
    return shape not in {Shape.SET, Shape.BINARY, Shape.HANDLE} and not issubclass(type(value), type)


_LOCK: Final = threading.Lock()
_ATTRIBUTE: Final = "__cleancut_definitions__"


def definitions_of(agent: object) -> Definitions:
    """Return the definitions of an agent's kind. The first call finds them."""
    cls = type(agent)
    with _LOCK:
        if _ATTRIBUTE not in vars(cls):
            found = Definitions(_definitions_of_modules())
            # The closures of its methods lead to what the program has built in a function, such as `main`.
            found.add(_members(cls, "kind"))
            setattr(cls, _ATTRIBUTE, found)
    definitions: Definitions = vars(cls)[_ATTRIBUTE]
    return definitions


@cache
def _definitions_of_modules() -> Definitions:
    """Search only once. Otherwise a module that a turn imports would have names for some kinds, depending on timing."""
    found = Definitions()
    variables = list(_module_variables())
    found.add(variables)
    found.context_variables = [*dict.fromkeys(value for _, value in variables if _is_input_variable(value))]
    return found


def _is_input_variable(value: object) -> TypeGuard[ContextVar[Any]]:
    return type(value) is ContextVar and not pinned.TRACING.search(value.name)


def _module_variables() -> Iterator[tuple[str, object]]:
    for module_name, module in sorted(sys.modules.copy().items()):
        if shape_of(module) is Shape.OPAQUE and pinned.is_user_namespace(object.__getattribute__(module, "__dict__")):
            for name, value in _members(module, module_name):
                yield name, value
                if issubclass(type(value), type) and value.__module__ == module_name:
                    yield from (member for member in _members(value, name) if type(member[1]) is not FunctionType)


def _members(owner: object, prefix: str) -> list[tuple[str, object]]:
    members = sorted(vars(owner).copy().items())
    return [(f"{prefix}.{name}", value) for name, value in members if not name.startswith("__")]
