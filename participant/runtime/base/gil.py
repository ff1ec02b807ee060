"""Keeps a busy event loop from starving the other threads of its process.

A thread that waits for the GIL forces a switch only after 5 ms without a release. A busy loop releases the GIL more
often than that, to poll its sockets, and reacquires it before the other thread wakes. That starves log writers,
uploads, steps and an embedded coordinator. The loop therefore sleeps briefly between time slices, for about as long as
the other threads use the time.
"""

from __future__ import annotations

from time import monotonic_ns, process_time_ns, sleep, thread_time_ns
from typing import Final

from protocol.limits import TURN_SLICE_NS

PAUSE_NS_MIN: Final = 25_000
"""With the system's own delay, this is enough for a thread to wake."""
PAUSE_NS_MAX: Final = TURN_SLICE_NS
"""The loop keeps at least half of the time."""
IDLE_INTERVAL_NS: Final = 4 * TURN_SLICE_NS
"""Interval between pauses while no other thread uses them."""
BURST_CHECKS: Final = 6
"""Number of checks that must find the loop busy before it pauses.

A short burst starves no thread, and pausing would add latency.
"""
_BUSY_SHARE: Final = 0.9
_USED_SHARE: Final = 0.7


def next_pause(*, paused: int, worked: int, used: int) -> int:
    """Return the length of the next pause. All values are nanoseconds.

    Args:
        paused: Length of the previous pause.
        worked: Time since that pause ended.
        used: CPU time of the other threads during both periods.
    """
    ran_in_parallel = used > paused + worked // 2  # as numeric libraries do, which need no GIL
    if ran_in_parallel or used <= _USED_SHARE * paused:
        return PAUSE_NS_MIN
    return max(PAUSE_NS_MIN, min(PAUSE_NS_MAX, 2 * paused))


class GilSharing:
    """Decides when the event loop yields the GIL. Use it only on the loop's thread."""

    def __init__(self) -> None:
        self._checked_at = self._next_check = monotonic_ns()
        self._own_cpu = thread_time_ns()
        self._others_cpu = process_time_ns() - self._own_cpu
        self._paused = self._busy_checks = 0

    def pause_if_busy(self, *, more: bool) -> None:
        """Sleep briefly if the loop has been busy. Call between turns, with `more` set if further turns are ready."""
        now = monotonic_ns()
        if now < self._next_check:
            return
        worked = now - self._checked_at
        own_cpu = thread_time_ns()
        others_cpu = process_time_ns() - own_cpu
        pause = 0
        busy = more or own_cpu - self._own_cpu > _BUSY_SHARE * worked
        self._busy_checks = min(self._busy_checks + 1, 2 * BURST_CHECKS) if busy else self._busy_checks // 2
        if busy and self._busy_checks >= BURST_CHECKS:
            pause = next_pause(paused=self._paused, worked=worked, used=others_cpu - self._others_cpu)
            sleep(pause / 1e9)
        self._checked_at = monotonic_ns()
        self._own_cpu = own_cpu
        self._others_cpu = others_cpu
        self._paused = self._checked_at - now if pause else 0
        self._next_check = self._checked_at + (TURN_SLICE_NS if pause > PAUSE_NS_MIN else IDLE_INTERVAL_NS)
