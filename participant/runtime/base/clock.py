"""The driver's clock: the time since its start, timers, and a stopwatch for its own work.

In production it is the machine's uptime. `participant.testing` has a clock that a test moves, and `simulations` a
virtual one.
"""

from __future__ import annotations

import asyncio
import contextvars
import time
from typing import TYPE_CHECKING, Final, Protocol

from protocol.ids import Instant
from protocol.system.uptime import uptime_ns

if TYPE_CHECKING:
    from collections.abc import Callable

_LOOK_NS: Final = 1_000_000_000
"""After the machine has slept, a timer is late by this much at most."""


class Cancellable(Protocol):
    """A call that waits for its time."""

    def cancel(self) -> None:
        """Do not make the call."""
        ...


class Clock(Protocol):
    """Time as the driver sees it."""

    def now(self) -> Instant:
        """Nanoseconds since the start. This never goes back."""
        ...

    def call_at(self, at: int, callback: Callable[[], None]) -> Cancellable:
        """Call from the event loop, at this instant or a little later."""
        ...

    def stopwatch(self) -> int:
        """Nanoseconds of real time, even where `now` is virtual. It limits how long one slice of work takes."""
        ...


class LoopClock:
    """The machine's uptime, with timers on the running event loop.

    The loop's own time stands still while the machine sleeps. So while there are long timers, this looks now and then
    whether the two times have drifted apart, and sets these timers anew.
    """

    __slots__ = ("_long", "_look", "_loop", "_origin", "_slept")

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._origin = uptime_ns()
        self._long: dict[_LongTimer, None] = {}
        self._look: asyncio.TimerHandle | None = None
        self._slept = 0
        """How far the uptime was ahead of the loop's time when all long timers were right."""

    def now(self) -> Instant:
        """Nanoseconds since this clock was made."""
        return uptime_ns() - self._origin  # type: ignore[return-value]  # `Instant(...)` is a call, and each event asks

    def call_at(self, at: int, callback: Callable[[], None]) -> Cancellable:
        """Call from the event loop. If the instant has passed, call in the loop's next turn."""
        left = at - self.now()
        if left <= _LOOK_NS:
            return self._loop.call_later(max(0, left) / 1e9, callback)
        if self._look is None:
            self._slept = self._ahead()
            self._look_later()
        timer = _LongTimer(self._long, at, callback)
        timer.set(self._loop, left)
        return timer

    stopwatch = staticmethod(time.monotonic_ns)

    def _ahead(self) -> int:
        return uptime_ns() - time.monotonic_ns()

    def _look_later(self) -> None:
        self._look = self._loop.call_later(_LOOK_NS / 1e9, self._look_for_sleep, context=contextvars.Context())

    def _look_for_sleep(self) -> None:
        self._look = None
        if (ahead := self._ahead()) - self._slept > _LOOK_NS:
            self._slept, now = ahead, self.now()
            for timer in sorted(self._long, key=lambda each: each.at):
                timer.set(self._loop, timer.at - now)
        if self._long:
            self._look_later()


class _LongTimer:
    """A timer of the loop that can be set anew. It is among `waiting` until it fires or is cancelled."""

    __slots__ = ("_callback", "_context", "_handle", "_waiting", "at")

    def __init__(self, waiting: dict[_LongTimer, None], at: int, callback: Callable[[], None]) -> None:
        self.at = at
        self._callback = callback
        self._context = contextvars.copy_context()
        self._handle: asyncio.TimerHandle | None = None
        self._waiting = waiting
        waiting[self] = None

    def set(self, loop: asyncio.AbstractEventLoop, left: int) -> None:
        """Fire after so many nanoseconds of the loop's time. Overdue timers keep their order."""
        if self._handle is not None:
            self._handle.cancel()
        self._handle = loop.call_later(left / 1e9, self._fire, context=self._context)

    def cancel(self) -> None:
        """Do not make the call."""
        self._waiting.pop(self, None)
        if self._handle is not None:
            self._handle.cancel()

    def _fire(self) -> None:
        del self._waiting[self]
        self._handle = None
        self._callback()
