"""Tunes Python's garbage collector, which is process-wide."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

YOUNG_OBJECTS: Final = 10_000
"""Allocations between collections. Most objects of a call or an epoch are freed by then, and a scan takes 1 ms."""
_DEFAULT_THRESHOLD: Final = 2_000


def collect_less() -> int | None:
    """Raise the first threshold, unless the program has set one. Returns the replaced one."""
    if (threshold := gc.get_threshold()[0]) != _DEFAULT_THRESHOLD:
        return None
    gc.set_threshold(YOUNG_OBJECTS)
    return threshold


def restore_threshold(threshold: int | None) -> None:
    """Undo `collect_less`, unless the program has set another threshold since."""
    if threshold is not None and gc.get_threshold()[0] == YOUNG_OBJECTS:
        gc.set_threshold(threshold)


class _Suspension:
    """How many callers want the collector off, and whether it was on before the first of them."""

    count = 0
    was_on = False


@contextmanager
def collector_off() -> Iterator[None]:
    """Disable the collector while many long-lived objects are allocated.

    It would scan them repeatedly, which doubles the time to decode 500 MB. Such contexts may overlap on one thread.
    The last one enables the collector again, if it was enabled before the first.
    """
    if not _Suspension.count:
        _Suspension.was_on = gc.isenabled()
        gc.disable()
    _Suspension.count += 1
    try:
        yield
    finally:
        _Suspension.count -= 1
        if not _Suspension.count and _Suspension.was_on:
            gc.enable()
