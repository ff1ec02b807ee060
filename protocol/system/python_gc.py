"""Disables Python's garbage collector while many long-lived objects are allocated.

The collector would scan them repeatedly, which doubles the time to decode 500 MB. It is process-wide, so it stays off
until the last caller is done, and is re-enabled only if it was enabled before.
"""

from __future__ import annotations

import gc
from contextlib import contextmanager
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


class _Suspension:
    """How many callers want the collector off, and whether it was on before the first of them."""

    count = 0
    was_on = False


@contextmanager
def collector_off() -> Iterator[None]:
    """Within this context there is no garbage collection. Such contexts may overlap on the same thread."""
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
