"""Keeps a busy event loop from starving the other threads of its process.

A thread that waits for the GIL demands it after 5 ms without a release. A busy loop releases it more often than that, to
poll its sockets, and takes it back before the other thread has woken. So that thread waits for as long as the loop is
busy, and with it logs, uploads, steps and the coordinator of a folder. The loop therefore pauses between its slices, for
about as long as the other threads make use of it.
"""

from __future__ import annotations

from time import monotonic_ns, process_time_ns, sleep, thread_time_ns
from typing import Final

from protocol.limits import TURN_SLICE_NS

PAUSE_NS_MIN: Final = 25_000
"""With the system's own delay, this is enough for a thread to wake."""
PAUSE_NS_MAX: Final = TURN_SLICE_NS
"""The loop keeps at least half of the time."""
RARELY_NS: Final = 4 * TURN_SLICE_NS
"""Between two pauses while no other thread uses them."""
BURST_LOOKS: Final = 6
"""The loop must be found busy so often before it pauses. A short burst starves nobody, and pauses would add to its latency."""
_BUSY_SHARE: Final = 0.9
_USED_SHARE: Final = 0.7


def next_pause(*, paused: int, worked: int, used: int) -> int:
    """The length of the next pause.

    Args:
        paused: Length of the last one.
        worked: Time since its end.
        used: CPU time of the other threads in both.
    """
    beside_the_loop = used > paused + worked // 2  # as numeric libraries do, which need no GIL
    if beside_the_loop or used <= _USED_SHARE * paused:
        return PAUSE_NS_MIN
    return max(PAUSE_NS_MIN, min(PAUSE_NS_MAX, 2 * paused))


class GilSharing:
    """Use it on the event loop's thread only."""

    def __init__(self) -> None:
        self._looked_at = self._look_at = monotonic_ns()
        self._own = thread_time_ns()
        self._others = process_time_ns() - self._own
        self._paused = self._busy_looks = 0

    def pause_if_busy(self, *, more: bool) -> None:
        """Call this between turns. `more`: further turns are ready."""
        now = monotonic_ns()
        if now < self._look_at:
            return
        worked, own = now - self._looked_at, thread_time_ns()
        others, pause = process_time_ns() - own, 0
        busy = more or own - self._own > _BUSY_SHARE * worked
        self._busy_looks = min(self._busy_looks + 1, 2 * BURST_LOOKS) if busy else self._busy_looks // 2
        if busy and self._busy_looks >= BURST_LOOKS:
            pause = next_pause(paused=self._paused, worked=worked, used=others - self._others)
            sleep(pause / 1e9)
        self._looked_at, self._own, self._others = monotonic_ns(), own, others
        self._paused = self._looked_at - now if pause else 0
        self._look_at = self._looked_at + (TURN_SLICE_NS if pause > PAUSE_NS_MIN else RARELY_NS)
