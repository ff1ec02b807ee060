"""Keeps a timeout from expiring in a replay around a call that an earlier run has made in time. No I/O.

A replay may be slower than its first run, as behind a rate limiter after a restart. If the timeout around a card
payment expired then, the handler would send an invoice too. So each call is recorded with the timeouts around it. One
that expires before the replay has reached its calls is *overdue*:

    * It starts again once the run has reached them.
    * After `REPLAY_OVERDUE_SECONDS` it expires anyway, since the run may be waiting for a dead socket.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.agents.replay.history import LIMIT, RecordedTimeout
from protocol.limits import REPLAY_OVERDUE_SECONDS

if TYPE_CHECKING:
    from participant.agents.replay.events import Wait
    from participant.agents.replay.unreached import Unreached
    from protocol.epochs.journal import Position


class Timeouts:
    """The open timeouts of one run. Times are in seconds."""

    def __init__(self) -> None:
        self._by_lane: dict[str, dict[Position, Wait]] = {}
        self.overdue: dict[Wait, float] = {}
        """With the time at which each expires anyway."""
        self._given_up: set[Wait] = set()

    def add(self, timeout: Wait) -> None:
        """Note that a timeout has started."""
        self._by_lane.setdefault(timeout.position[1], {})[timeout.position] = timeout

    def remove(self, timeout: Wait) -> None:
        """Note that a timeout has expired, or that its block has ended."""
        lane = timeout.position[1]
        in_lane = self._by_lane.get(lane, {})
        if in_lane.get(timeout.position) is timeout:
            del in_lane[timeout.position]
            if not in_lane:
                del self._by_lane[lane]
        self.overdue.pop(timeout, None)
        self._given_up.discard(timeout)

    def around(self, lane: str) -> tuple[RecordedTimeout, ...]:
        """Return the open timeouts of a lane, and of the lanes that have started it."""
        timeouts = (timeout for name in enclosing_lanes(lane) for timeout in self._by_lane.get(name, {}).values())
        return tuple(RecordedTimeout(timeout.position, round(timeout.seconds, 3)) for timeout in timeouts)

    def enclose_any(self, unreached: Unreached) -> bool:
        """Whether the run has time left to reach a call that an earlier run made inside an open timeout."""
        timeouts = (timeout for in_lane in self._by_lane.values() for timeout in in_lane.values())
        running = (timeout for timeout in timeouts if timeout not in self._given_up)
        return any(unreached.are_inside(timeout.position, timeout.seconds) for timeout in running)

    def review(self, ready: dict[Position, Wait], unreached: Unreached, now: float) -> list[Wait]:
        """Take the overdue timeouts out of `ready`, and put those back that expire anyway. Return those to restart."""
        if self._by_lane:
            for timeout in [wait for wait in ready.values() if wait.position[0] == LIMIT]:
                if timeout not in self._given_up and unreached.are_inside(timeout.position, timeout.seconds):
                    del ready[timeout.position]
                    self.overdue.setdefault(timeout, now + REPLAY_OVERDUE_SECONDS)
        restarting = []
        for timeout, deadline in list(self.overdue.items()):
            if not unreached.are_inside(timeout.position, timeout.seconds):
                del self.overdue[timeout]
                restarting.append(timeout)
            elif now >= deadline:
                del self.overdue[timeout]
                self._given_up.add(timeout)
                ready[timeout.position] = timeout
        return restarting


def enclosing_lanes(lane: str) -> list[str]:
    """Return the lanes that have started this one, outermost first, and then itself."""
    return [lane[:index] for index, char in enumerate(lane) if char in "./ "] + [lane]
