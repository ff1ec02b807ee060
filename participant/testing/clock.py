"""The manual clock of the in-memory test cluster. It advances only when the test advances it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from datetime import datetime
from heapq import heappop, heappush
from time import time_ns
from typing import Final
from uuid import uuid4

from participant.agents.scheduling.schedules import NS_PER_SECOND
from protocol.ids import Instant
from protocol.system.uptime import Clocks

_STOPWATCH_TICK_NS: Final = 50_000
"""About the duration of a short turn."""


class ManualClock:
    """A `participant.runtime.base.clock.Clock` that moves only when told to."""

    def __init__(self, began: datetime | None = None) -> None:
        self._now = NS_PER_SECOND
        self._began = (time_ns() if began is None else round(began.timestamp() * 1e6) * 1000) - self._now
        self._ordinal = 0
        self._waiting: list[tuple[int, int, _Call]] = []
        self._stamp = 0
        self._stopwatch = 0
        self._boot = uuid4().hex

    def now(self) -> Instant:
        """Nanoseconds."""
        return Instant(self._now)

    def wall(self) -> int:
        """Wall time for ``ctx.now()`` and ``ctx.sleep()``. It starts at `began`, or else at the real time."""
        return self._began + self._now

    def stamp(self) -> int:
        """The time of day, and at least a nanosecond after the last stamp."""
        self._stamp = max(self._stamp + 1, self.wall())
        return self._stamp

    def read_clocks(self) -> Clocks:
        """Internal: this clock as an uptime, so that a restart from the log counts the time that the test has added.

        Another cluster that opens the same folder is another boot, and compares the real times of day.
        """
        return Clocks(time_ns(), self._now, self._boot)

    def stopwatch(self) -> int:
        """Advance by a fixed amount per reading.

        The end of a time slice decides which agent runs next. With real time, a busy machine would reorder the turns.
        """
        self._stopwatch += _STOPWATCH_TICK_NS
        return self._stopwatch

    skips_idle_scans = True
    """Looking for idle agents twice a minute would make each simulated day take real seconds."""

    probe_pause_ns_max = 86_400 * NS_PER_SECOND
    """Cap on the backoff between deadlock probes. With a low cap, each simulated hour would take real seconds."""

    def call_at(self, at: int, callback: Callable[[], None]) -> _Call:
        """Call when the clock reaches this instant. If it has already, call in the next turn of the event loop."""
        call = _Call(callback)
        if at <= self._now:
            asyncio.get_running_loop().call_soon(call.run)
        else:
            self._ordinal += 1
            heappush(self._waiting, (at, self._ordinal, call))
        return call

    @property
    def next_at(self) -> int | None:
        """Instant of the next call that waits; None: there is none."""
        while self._waiting and self._waiting[0][2].cancelled:
            heappop(self._waiting)
        return self._waiting[0][0] if self._waiting else None

    def move_to(self, at: int) -> None:
        """Move the clock to this instant. Calls that become due on the way are made in order."""
        while (due := self.next_at) is not None and due <= at:
            _, _, call = heappop(self._waiting)
            self._now = max(self._now, due)
            call.run()
        self._now = max(self._now, at)


class _Call:
    __slots__ = ("_callback", "cancelled")

    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback = callback
        self.cancelled = False

    def cancel(self) -> None:
        self.cancelled = True

    def run(self) -> None:
        if not self.cancelled:
            self._callback()
