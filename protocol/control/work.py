"""How much work a participant has, as its heartbeats report it for display."""

from typing import NamedTuple


class Work(NamedTuple):
    """Unfinished messages, by state."""

    running: int = 0
    queued: int = 0
    waiting: int = 0
    failed: int = 0
