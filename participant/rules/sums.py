"""Keeps each agent's part of a rule's sums from one epoch to the next, so that a sum costs what has changed."""

from __future__ import annotations

import math
from datetime import date, timedelta
from enum import Enum
from numbers import Number
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Hashable, Iterable

    from protocol.offline.follower import FollowedEpoch

_FIXED: Final = (type(None), str, bytes, Number, date, timedelta, Enum, type, ModuleType)


class Sums:
    """The sums of one rule."""

    def __init__(self) -> None:
        self._kept: dict[Hashable, tuple[dict[str, Any], set[str]]] = {}
        """What is summed -> each agent's part, and the agents that have changed since."""
        self._used: set[Hashable] = set()
        self.not_kept = ""
        """Why a sum reads all agents each time; "": none does."""

    def move_to(self, epoch: FollowedEpoch) -> None:
        """The next sums are over this epoch. Those that the rule did not take in the last one are forgotten."""
        self._epoch = epoch
        self._kept, self._used = {key: kept for key, kept in self._kept.items() if key in self._used}, set()
        for _, stale in self._kept.values():
            stale.update(epoch.changed)

    def parts(self, what: object, read: Callable[[list[str]], Iterable[Any]]) -> Collection[Any]:
        """The parts of all agents. `read` gives those of some, and must depend only on `what` and on these agents."""
        try:
            key = _value_of(what, ())
        except (TypeError, ValueError, RecursionError) as error:
            self.not_kept = str(error)
            return list(read(list(self._epoch.agents())))
        if key not in self._kept:
            self._kept[key] = {}, set(self._epoch.agents())
        self._used.add(key)
        parts, stale = self._kept[key]
        for agent in stale:
            parts.pop(agent, None)
        there = sorted(agent for agent in stale if agent in self._epoch)
        parts.update(zip(there, read(there), strict=True))
        stale.clear()
        return parts.values()


def added(parts: Collection[Any]) -> Any:  # noqa: ANN401 - what is summed
    """The sum. That of floats does not depend on their order, so tests and production get the same."""
    found = sum(parts)
    return math.fsum(parts) if isinstance(found, float) else found


def _value_of(thing: object, above: tuple[object, ...]) -> Hashable:
    """Equal for two functions that have the same code and see the same values. A lambda is made anew for each epoch.

    Raises:
        TypeError: It sees an object that may change unnoticed, such as the cut.
    """
    if isinstance(thing, _FIXED) or (isinstance(thing, BuiltinFunctionType) and isinstance(thing.__self__, _FIXED)):
        return type(thing), thing
    if isinstance(thing, tuple | list | set | frozenset | dict):
        return type(thing), *(_value_of(each, above) for each in (thing.items() if isinstance(thing, dict) else thing))
    if not isinstance(thing, FunctionType):
        raise TypeError(f"its function uses an object of the type {type(thing).__name__}")
    if thing in above:
        return thing.__code__
    cells = [cell.cell_contents for cell in thing.__closure__ or ()]
    named = [thing.__globals__.get(name) for name in _names(thing.__code__)]
    return thing.__code__, _value_of((cells, named, thing.__defaults__, thing.__kwdefaults__), (*above, thing))


def _names(code: CodeType) -> list[str]:
    return [*code.co_names, *(name for each in code.co_consts if isinstance(each, CodeType) for name in _names(each))]
