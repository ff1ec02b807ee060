"""Tunes Python's garbage collector for serving requests. An embedded coordinator leaves it unchanged."""

from __future__ import annotations

import gc
from typing import Final

YOUNG_OBJECTS: Final = 10_000
"""Allocations between collections. Most of an epoch's objects are freed by then, and a scan takes about 1 ms."""
_DEFAULTS: Final = frozenset({700, 2_000})
"""The default thresholds of Python up to 3.12, and from 3.13."""
_MANY_CLIENTS: Final = 16


def collect_less() -> None:
    """Call once after startup. A collection pauses all threads, including Raft's, so imported modules are excluded."""
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)


def collect_less_for(clients: int) -> int | None:
    """Raise the threshold for a host with many clients, unless its program has set one. Returns the replaced one.

    Each open call holds some fifty objects. Collections that find only those would take a tenth of the host's CPU.
    """
    if clients < _MANY_CLIENTS or (threshold := gc.get_threshold()[0]) not in _DEFAULTS:
        return None
    gc.set_threshold(YOUNG_OBJECTS)
    return threshold


def restore_threshold(threshold: int | None) -> None:
    """Undo `collect_less_for`, unless the program has set another threshold since."""
    if threshold is not None and gc.get_threshold()[0] == YOUNG_OBJECTS:
        gc.set_threshold(threshold)
