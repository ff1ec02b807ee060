"""I58: a listener gets the items of a turn in order and once, over any number of connections, or is told what is amiss."""

from __future__ import annotations

from participant.agents.streaming import Missed, Restarted
from simulations.world.violations import Violation


class Heard:
    """What one listener has got. Each item names the run of the handler that streamed it, and its number in that run."""

    def __init__(self, call: str) -> None:
        self._call = call
        self._items: list[object] = []
        self._run: int | None = None
        self._next = 0
        self._gap = False

    def got(self, item: object) -> None:
        """Judge the next item.

        Raises:
            Violation: I58.
        """
        self._items.append(item)
        if isinstance(item, Restarted):
            self._run, self._next, self._gap = None, 0, False
        elif isinstance(item, Missed):
            self._gap = True
        else:
            assert isinstance(item, list), "counters stream pairs"
            run, number = item
            if self._run not in {None, run} or number < self._next or (number > self._next and not self._gap):
                raise Violation("I58", f"the listener of {self._call} gets {self._items}")
            self._run, self._next, self._gap = run, number + 1, False
