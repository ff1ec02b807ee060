"""Measures how long one piece of code has blocked the event loop, not counting delays that the machine caused.

A late timer alone proves nothing: the process may have been paused, may have waited for a processor, or may be running
thousands of short turns. So the monitor thread samples the loop, and an interval between two samples counts only if the
same code held the loop at both ends.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from time import process_time
from typing import NamedTuple

from participant.runtime.network.connection.monitor import POLL_SECONDS


class Sample(NamedTuple):
    """One observation of the event loop. All times are cumulative seconds."""

    holder: object
    """Equal in two samples only if the same code has held the loop in between. None if the loop is on time."""
    wall: float
    cpu: float
    """Processor time of the process, without the garbage collector's. That interrupts whichever code allocates next."""
    queued: float
    """How long the loop's thread has waited for a processor."""


def blocked_between(before: Sample | None, after: Sample) -> float:
    """Return the seconds between two consecutive samples for which the running code is responsible."""
    if before is None:
        return 0.0
    elapsed = after.wall - before.wall
    computing = min(after.cpu - before.cpu, elapsed)
    if before.holder != after.holder:
        # A long computation that kept the monitor from sampling was a single call that held the GIL.
        return max(0.0, computing - 2 * POLL_SECONDS)
    # If the monitor itself is late without the process computing, the whole process was paused or throttled.
    monitor_delay = max(0.0, elapsed - POLL_SECONDS)
    waiting = min(elapsed, POLL_SECONDS) - monitor_delay - (after.queued - before.queued)
    return max(computing, waiting)


class _Collections:
    """The processor time of the garbage collections that visit old objects."""

    times: tuple[float, float | None] = (0.0, None)
    """Seconds in those that have ended, and when the current one began. One tuple, because another thread reads it."""

    @classmethod
    def on_collection(cls, phase: str, details: dict[str, int]) -> None:
        if details["generation"] == 0:
            return
        total, began = cls.times
        if phase == "start":
            cls.times = total, process_time()
        elif began is not None:
            cls.times = total + process_time() - began, None


def time_collections() -> Callable[[], None]:
    """Make `cpu_without_collections` leave out the collections, until the returned function is called."""
    # With several hooks, the first one at the end of a collection counts it.
    hook = partial(_Collections.on_collection)
    gc.callbacks.append(hook)

    def stop() -> None:
        with suppress(ValueError):  # the application has cleared the list
            gc.callbacks.remove(hook)

    return stop


def cpu_without_collections() -> float:
    """Like `time.process_time`, but it stands still while the garbage collector visits old objects."""
    total, began = _Collections.times
    return (process_time() if began is None else began) - total


def seconds_queued(thread: int) -> float:
    """Return how long the thread with this native id has waited for a processor. Only Linux reports it; else 0."""
    try:
        with open(f"/proc/self/task/{thread}/schedstat", "rb", buffering=0) as file:
            return int(file.read(256).split()[1]) / 1e9
    except OSError, ValueError, IndexError:
        return 0.0
