"""Lanes: the concurrent branches of a turn, with names that are stable across replays. No I/O.

The handler is the first lane, and each task that a lane starts is another one. Each lane numbers its own tasks, timers,
clock reads and random numbers. So these keep their numbers however the lanes interleave.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from blake3 import blake3

if TYPE_CHECKING:
    from random import Random  # noqa: TID251 - it is seeded

_NAME_CHARS_MAX: Final = 64
_GENERATOR_WORDS: Final = 624
"""The state of `random.Random` ends with an index into this many words. An unused generator is at their end."""


class Lane:
    """One branch of a turn. For example, ``.2.1`` is the first task that the handler's second task started."""

    __slots__ = ("_anchor", "_counts", "_named", "name", "random")

    def __init__(self, name: str = "", anchor: Lane | None = None) -> None:
        self.name = name if len(name) <= _NAME_CHARS_MAX else blake3(name.encode()).hexdigest(length=12)
        self.random: Random | None = None
        self._anchor = anchor
        """The nearest ancestor that is the root or is explicitly named. None if this is such a lane."""
        self._counts: dict[str, int] = {}
        self._named: dict[str, Lane] = {}

    def count(self, counter: str) -> int:
        """The next value of this counter, from 0."""
        number = self._counts.get(counter, 0)
        self._counts[counter] = number + 1
        return number

    def draws(self) -> tuple[int, int]:
        """Return how many ids the lane has drawn, and the position of its random generator."""
        position = 0 if self.random is None else self.random.getstate()[1][-1] % _GENERATOR_WORDS
        return self._counts.get("uuid", 0), position

    def task(self) -> Lane:
        """The lane of the next task that this one starts."""
        return Lane(f"{self.name}.{self.count('task') + 1}", self._anchor or self)

    def named(self, name: str) -> Lane:
        """The lane of `Context.lane`. It does not depend on the task that asks for it."""
        anchor = self._anchor or self
        if name not in anchor._named:  # noqa: SLF001 - a lane, too
            anchor._named[name] = Lane(f"{anchor.name}/{name!a}")  # noqa: SLF001 - as above
        return anchor._named[name]  # noqa: SLF001 - as above


class Lanes:
    """The lanes of a turn that follows a commit. They count from 0 again, as they would in a restarted handler."""

    __slots__ = ("_by_name", "randoms")

    def __init__(self, before: Lanes | None = None) -> None:
        self._by_name: dict[str, Lane] = {}
        self.randoms: WeakValueDictionary[str, Random] = WeakValueDictionary() if before is None else before.randoms
        """By lane. The handler may hold one across a commit."""

    def like(self, lane: Lane) -> Lane:
        """This turn's lane of the same name."""
        own = self._by_name.get(lane.name)
        if own is None:
            anchor = lane._anchor  # noqa: SLF001 - of this module
            own = self._by_name[lane.name] = Lane(lane.name, anchor and self.like(anchor))
        return own


OF_A_TASK: Final = "cleancut_of_a_task"
"""An attribute that marks a future which one of the turn's tasks completes. Awaiting it is not work in itself."""
OPEN_CALLS_BELOW: Final = "cleancut_open_calls_below"
"""An attribute of a task: how many calls are open in the tasks that it awaits. While any is, it waits for no I/O."""
NO_LANE: Final = Lane("none")
"""The lane of the runtime's own code while it executes a step, question or call."""
LANE: Final[ContextVar[Lane | None]] = ContextVar("cleancut lane", default=None)
"""The lane of the running code; None: the handler's own."""
HANDLED_AT_START: Final[ContextVar[BaseException | None]] = ContextVar("cleancut handled error", default=None)
"""The exception in whose ``except`` or ``finally`` block the running task, or one above it, was started."""
ONE_LANE: Final[ContextVar[object]] = ContextVar("cleancut context with one lane", default=None)
"""The context of a step whose tasks share its lane from here on, and whose timers are not recorded."""
