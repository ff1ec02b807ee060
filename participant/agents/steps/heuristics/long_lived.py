"""Finds the names of the objects that outlive an agent's turns, such as its clients and its module's variables. No I/O.

A function that reads a global variable does not make that part of its identity. A method of such an object, or a
closure that holds it, is only another spelling of the same call.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from types import CellType, FunctionType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from participant.agents.steps.objects import Fixtures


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
