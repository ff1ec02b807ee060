"""Notices a class that its module has defined again, as a notebook does when a cell is run a second time.

Objects of the earlier class keep its code, so an agent would go on as before, and nobody would know why.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

from participant.state.warn_once import warn_once

if TYPE_CHECKING:
    from collections.abc import Iterable

_running: Final[WeakKeyDictionary[object, frozenset[str]]] = WeakKeyDictionary()
"""Names of the agents' classes, by the participant that runs them."""
definitions = 0
"""How many classes of agents have been defined. What is cached about all of them has this in its key."""


def newest(cls: type) -> type:
    """The class that its module has under this one's name by now."""
    now: object = sys.modules.get(cls.__module__)
    for part in cls.__qualname__.split("."):
        now = getattr(now, "__dict__", {}).get(part)
    return now if now is not cls and isinstance(now, type) and _name(now) == _name(cls) else cls


def was_replaced(cls: type) -> bool:
    """Whether the class's module has another class under its name by now."""
    return newest(cls) is not cls


def starts(participant: object, classes: Iterable[type]) -> None:
    """A participant starts with these classes of agents."""
    # A function that makes classes gives them all one name, and replaces none.
    named = [cls for cls in classes if "<locals>" not in cls.__qualname__]
    _running[participant] = frozenset(map(_name, named))
    for cls in filter(was_replaced, named):
        warn_once(
            f"{_name(cls)} was defined again, as in a notebook, and this participant has the earlier class with its old "
            "code. Make the agents and the participant again",
            cls,
        )


def ends(participant: object) -> None:
    """The participant runs no agent any more."""
    _running.pop(participant, None)


def defined(cls: type) -> None:
    """A class of agents is being defined. Its module still has the earlier one, if there is one."""
    global definitions  # noqa: PLW0603 - classes belong to the process
    definitions += 1
    if was_replaced(cls) and any(_name(cls) in names for names in list(_running.values())):
        warn_once(
            f"{_name(cls)} was defined again, as in a notebook, while a participant runs the earlier class. Its agents keep "
            "the old code. End that participant, and start a new one on the same folder",
            cls,
        )


def _name(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"
