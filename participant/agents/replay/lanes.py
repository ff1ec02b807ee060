"""The strands of a turn. Pure.

The handler is the first lane, and each task that a lane starts is another one. A lane counts what it does by itself:
its tasks, timers, looks at the clock and random numbers. So these keep their numbers, however the lanes interleave.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from blake3 import blake3

if TYPE_CHECKING:
    from random import Random  # noqa: TID251 - it is seeded

_NAME_CHARS_MAX: Final = 64


class Lane:
    """One strand. Its name is the same whenever the turn runs: ``.2.1`` is the first task of the handler's second."""

    __slots__ = ("_anchor", "_counts", "_named", "name", "random")

    def __init__(self, name: str = "", anchor: Lane | None = None) -> None:
        self.name = name if len(name) <= _NAME_CHARS_MAX else blake3(name.encode()).hexdigest(length=12)
        self.random: Random | None = None
        self._anchor = anchor
        """The nearest lane above that has not got its name by counting; None: this is such a lane."""
        self._counts: dict[str, int] = {}
        self._named: dict[str, Lane] = {}

    def count(self, what: str) -> int:
        """The next number of this kind of thing, from 0."""
        number = self._counts.get(what, 0)
        self._counts[what] = number + 1
        return number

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
    """The lanes of a turn that follows a commit. They count from 0 again, as in a run that starts from the handler's top."""

    __slots__ = ("_by_name", "randoms")

    def __init__(self, before: Lanes | None = None) -> None:
        self._by_name: dict[str, Lane] = {}
        self.randoms: WeakValueDictionary[str, Random] = WeakValueDictionary() if before is None else before.randoms
        """By lane. The handler may hold one across a commit."""

    def like(self, lane: Lane) -> Lane:
        """This turn's lane of the same name."""
        found = self._by_name.get(lane.name)
        if found is None:
            anchor = lane._anchor  # noqa: SLF001 - of this module
            found = self._by_name[lane.name] = Lane(lane.name, anchor and self.like(anchor))
        return found


OF_A_TASK: Final = "cleancut_of_a_task"
"""An attribute of a future that a task of the turn ends. Whoever awaits it does no work of its own."""
NO_LANE: Final = Lane("none")
"""Of the participant's own code, while it does a step, a question or a call."""
LANE: Final[ContextVar[Lane | None]] = ContextVar("cleancut lane", default=None)
"""The lane of the running code; None: the handler's own."""
ONE_LANE: Final[ContextVar[object]] = ContextVar("cleancut context with one lane", default=None)
"""The context of a step whose tasks share its lane from here on, and whose timers are not recorded."""
