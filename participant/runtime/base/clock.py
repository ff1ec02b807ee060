"""The clock of a participant's runtime (its *driver*): time since the start, timers, and a stopwatch.

In production it is the machine's uptime. `participant.testing` has a clock that a test moves, and `simulations` a
virtual one.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
from collections.abc import Callable
from typing import Final, Protocol

from protocol.ids import Instant
from protocol.system.uptime import uptime_ns

_SUSPEND_CHECK_NS: Final = 1_000_000_000
"""Interval between checks for a system suspend. It bounds how late a timer fires after the machine resumes."""


class Cancellable(Protocol):
    """A handle to a scheduled callback."""

    def cancel(self) -> None:
        """Cancel the callback."""
        ...


class Clock(Protocol):
    """Time as the driver sees it."""

    def now(self) -> Instant:
        """Monotonic nanoseconds since the start."""
        ...

    def call_at(self, at: int, callback: Callable[[], None]) -> Cancellable:
        """Schedule a callback on the event loop, no earlier than the instant `at`."""
        ...

    def stopwatch(self) -> int:
        """Nanoseconds that measure a slice of work. Unlike a virtual `now`, it advances while that work runs."""
        ...


class LoopClock:
    """The machine's uptime, with timers on the running event loop.

    The event loop's clock stops while the machine is suspended, but uptime does not. While long timers are pending,
    this class periodically compares the two clocks, and reschedules those timers if they have drifted apart.
    """

    __slots__ = ("_check_timer", "_known_offset", "_long_timers", "_loop", "_origin")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._origin = uptime_ns()
        self._long_timers: dict[_LongTimer, None] = {}
        self._check_timer: asyncio.TimerHandle | None = None
        self._known_offset = 0
        """The offset of uptime from the loop's clock when the long timers were last scheduled."""

    def now(self) -> Instant:
        """Nanoseconds since this clock was created."""
        return uptime_ns() - self._origin  # type: ignore[return-value]  # hot path: avoids calling `Instant`

    def call_at(self, at: int, callback: Callable[[], None]) -> Cancellable:
        """Schedule a callback. If the instant has passed, it runs in the next loop iteration."""
        remaining_ns = at - self.now()
        if remaining_ns <= _SUSPEND_CHECK_NS:
            return self._loop.call_later(max(0, remaining_ns) / 1e9, callback)
        if self._check_timer is None:
            self._known_offset = self._clock_offset()
            self._schedule_check()
        timer = _LongTimer(self._long_timers, at, callback)
        timer.set(self._loop, remaining_ns)
        return timer

    stopwatch = staticmethod(time.monotonic_ns)

    def _clock_offset(self) -> int:
        return uptime_ns() - time.monotonic_ns()

    def _schedule_check(self) -> None:
        self._check_timer = self._loop.call_later(
            _SUSPEND_CHECK_NS / 1e9, self._check_for_suspend, context=contextvars.Context()
        )

    def _check_for_suspend(self) -> None:
        self._check_timer = None
        if (offset := self._clock_offset()) - self._known_offset > _SUSPEND_CHECK_NS:
            self._known_offset = offset
            now = self.now()
            for timer in sorted(self._long_timers, key=lambda pending: pending.at):
                timer.set(self._loop, timer.at - now)
        if self._long_timers:
            self._schedule_check()


class _LongTimer:
    """A loop timer that can be rescheduled. It stays in `waiting` until it fires or is cancelled."""

    __slots__ = ("_callback", "_context", "_handle", "_waiting", "at")

    def __init__(self, waiting: dict[_LongTimer, None], at: int, callback: Callable[[], None]) -> None:
        self.at = at
        self._callback = callback
        self._context = contextvars.copy_context()
        self._handle: asyncio.TimerHandle | None = None
        self._waiting = waiting
        waiting[self] = None

    def set(self, loop: asyncio.AbstractEventLoop, delay_ns: int) -> None:
        """Schedule the timer, replacing any earlier schedule. Overdue timers keep their order."""
        if self._handle is not None:
            self._handle.cancel()
        self._handle = loop.call_later(delay_ns / 1e9, self._fire, context=self._context)

    def cancel(self) -> None:
        """Cancel the callback."""
        self._waiting.pop(self, None)
        if self._handle is not None:
            self._handle.cancel()

    def _fire(self) -> None:
        del self._waiting[self]
        self._handle = None
        self._callback()
