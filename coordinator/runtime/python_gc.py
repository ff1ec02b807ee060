"""Python's garbage collector in a process that serves requests. A coordinator within a user's program leaves it as it is."""

from __future__ import annotations

import gc
from typing import Final

YOUNG_OBJECTS: Final = 10_000
"""New objects before a collection. Most objects of an epoch are gone by then, and a look at so many takes about a millisecond."""
_DEFAULTS: Final = frozenset({700, 2_000})
"""Of Python up to 3.12, and from 3.13 on."""
_MANY_CLIENTS: Final = 16


def collect_less() -> None:
    """Call this once after the start. A collection holds all threads, Raft's too, so it should not look at imported modules."""
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)


def collect_less_for(clients: int) -> None:
    """Raise the threshold for a host with many clients, unless its program has set one.

    Each open call holds some fifty objects. Collections that find only those would take a tenth of the host's CPU.
    """
    if clients >= _MANY_CLIENTS and gc.get_threshold()[0] in _DEFAULTS:
        gc.set_threshold(YOUNG_OBJECTS)
