"""Checks that a listener receives a turn's streamed items once and in order, across reconnects (invariant I58).

A gap must be announced with `Missed`, and a new run of the handler with `Restarted`.
"""

from __future__ import annotations

from participant.agents.streaming import Missed, Restarted
from simulations.world.violations import Violation


class StreamOracle:
    """The items that one listener received. Each is a pair of handler run and sequence number within that run."""

    def __init__(self, call: str) -> None:
        self._call = call
        self._items: list[object] = []
        self._run: int | None = None
        self._next = 0
        self._gap = False

    def got(self, item: object) -> None:
        """Check the next item.

        Raises:
            Violation: I58.
        """
        self._items.append(item)
        if isinstance(item, Restarted):
            self._run = None
            self._next = 0
            self._gap = False
        elif isinstance(item, Missed):
            self._gap = True
        else:
            assert isinstance(item, list), "counters stream pairs"
            run, number = item
            unannounced_restart = self._run not in {None, run}
            unannounced_gap = number > self._next and not self._gap
            if unannounced_restart or number < self._next or unannounced_gap:
                raise Violation("I58", f"the listener of {self._call} gets {self._items}")
            self._run = run
            self._next = number + 1
            self._gap = False
