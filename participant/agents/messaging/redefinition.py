"""Detects classes that were redefined, as happens when a notebook cell is run a second time.

Existing objects keep the old class's code, so an agent would silently ignore the edit.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final
from weakref import WeakKeyDictionary

from participant.state.warn_once import warn_once
from protocol import checks
from protocol.errors import ConfigError

_running: Final[WeakKeyDictionary[object, frozenset[str]]] = WeakKeyDictionary()
"""For each running participant, the names of its agents' classes."""
definitions = 0
"""How many agent classes have been defined. Caches that depend on all classes include this in their key."""


def newest(cls: type) -> type:
    """The current definition of this class in its module."""
    current: object = sys.modules.get(cls.__module__)
    for part in cls.__qualname__.split("."):
        current = getattr(current, "__dict__", {}).get(part)
    return current if current is not cls and isinstance(current, type) and _name(current) == _name(cls) else cls


def was_replaced(cls: type) -> bool:
    """Whether the class's module has another class under its name by now."""
    return newest(cls) is not cls


def is_in_notebook(cls: type) -> bool:
    """Whether a cell can redefine this class. A module is reloaded on purpose, as by a test of a rolling deploy."""
    return cls.__module__ == "__main__"


def starts(participant: object, classes: Iterable[type]) -> None:
    """Register a starting participant's agent classes, and report any that were redefined."""
    # Classes from a factory function share one name, but do not replace each other.
    named = [cls for cls in classes if "<locals>" not in cls.__qualname__]
    for cls in filter(was_replaced, named):
        _report(
            f"{_name(cls)} was defined again, as in a notebook, and this participant has the earlier class "
            "with its old code. Recreate the agents and the participant",
            cls,
        )
    _running[participant] = frozenset(map(_name, named))


def ends(participant: object) -> None:
    """Unregister a participant that has stopped."""
    _running.pop(participant, None)


def defined(cls: type) -> None:
    """Called while an agent class is being defined, when its module still holds any earlier definition."""
    global definitions  # noqa: PLW0603 - classes belong to the process
    definitions += 1
    is_running = any(_name(cls) in names for names in list(_running.values()))
    if is_running and was_replaced(cls):
        _report(
            f"{_name(cls)} was defined again, as in a notebook, while a participant runs the earlier class. "
            "Its agents keep the old code. Stop that participant, and start a new one on the same folder",
            cls,
        )


def _report(mistake: str, cls: type) -> None:
    if is_in_notebook(cls):
        raise ConfigError("agents", checks.REDEFINED_CLASS.describe(mistake))
    warn_once(mistake, cls)


def _name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
