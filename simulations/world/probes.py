"""Coverage probes, which count rare states, and failpoints, at which faults can be triggered.

A probe is hit when its state is reached or its failpoint is passed. A sweep sums the hits over its seeds. A probe with
no hits marks a state that was never tested.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable


class StepEvent(NamedTuple):
    """A step has passed one of its failpoints."""

    at: int
    participant: str
    point: str
    agent: str
    name: str


class Probes:
    """The hit counts and armed failpoint actions of one run."""

    def __init__(self) -> None:
        self.hits: dict[str, int] = {}
        self.steps: list[StepEvent] = []
        """In order. While the actions of a step's failpoint run, the last one is that step's."""
        self.steps_hit: list[StepEvent] = []
        """Those at which a chosen fault has fired."""
        self._armed: dict[str, list[tuple[int, Callable[[str], None]]]] = {}

    def hit(self, name: str) -> None:
        """Count a state that was reached."""
        self.hits[name] = self.hits.get(name, 0) + 1

    def arm(self, point: str, nth: int, action: Callable[[str], None]) -> None:
        """Call `action(who)` when the point is passed for the n-th time from now on."""
        self._armed.setdefault(point, []).append((self.hits.get(point, 0) + nth, action))

    def disarm(self) -> None:
        """Remove all actions."""
        self._armed.clear()

    def point(self, name: str, who: str) -> None:
        """Record that process `who` passes a failpoint, and run the actions that are due there."""
        count = self.hits[name] = self.hits.get(name, 0) + 1
        armed = self._armed.get(name)
        if armed:
            due = [action for at, action in armed if at == count]
            self._armed[name] = [entry for entry in armed if entry[0] > count]
            for action in due:
                action(who)
