# mypy: ignore-errors
"""A clock that makes turns take virtual time. The product's `TurnScheduler` runs them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from protocol.ids import Instant

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.nodes.participant import ParticipantLife
    from simulations.world.event_queue import Timer


class TurnClock:
    """A participant's time. The scheduler looks at the stopwatch once for each turn, and each look takes a little time."""

    __slots__ = ("_life", "_turn_ns")

    def __init__(self, life: ParticipantLife) -> None:
        self._life = life
        self._turn_ns = life.cluster.options.turn_ns

    def now(self) -> Instant:
        """The participant's time."""
        return Instant(self._life.now)

    def call_at(self, at: int, callback: Callable[[], None]) -> Timer:
        """A timer."""
        return self._life.call_at(at, callback)

    def stopwatch(self) -> int:
        """As `now`, after the time of a turn."""
        life = self._life
        life.now += self._turn_ns
        return life.now
