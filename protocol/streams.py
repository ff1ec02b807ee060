"""Streams as listeners see them: the names and ids of their events. `participant.agents.streaming` has the rules."""

from __future__ import annotations

import re
from typing import Final

ITEM: Final = "item"
RESTARTED: Final = "restarted"
MISSED: Final = "missed"

PAGES_PER_SECOND: Final = 250
_BURST_SECONDS: Final = 0.1

NOWHERE: Final = "0-0"
"""The place of a listener that has no item."""
EVENT_ID: Final = re.compile(r"([0-9a-z.]{1,80})-([0-9]{1,18})")


def event_id(edition: str, number: int) -> str:
    """What a listener gives back to say where it is."""
    return f"{edition}-{number}"


def place_of(last_id: str) -> tuple[str, int]:
    """Edition and number of an event; "" is the beginning.

    Raises:
        ValueError: It is no id of an event.
    """
    found = EVENT_ID.fullmatch(last_id or NOWHERE)
    if found is None:
        raise ValueError(f"{last_id[:60]!a} is no id of an event in a stream")
    return found[1], int(found[2])


def whole_events(buffer: bytearray, piece: bytes) -> bytes:
    """Add a piece of server-sent events to a buffer, and take those out that are whole now."""
    searched = max(0, len(buffer) - 1)
    buffer += piece
    if (end := buffer.rfind(b"\n\n", searched)) < 0:
        return b""
    whole = bytes(buffer[: end + 2])
    del buffer[: end + 2]
    return whole


class Pace:
    """Spreads the requests that one process repeats: for pages of streams, and after a failure.

    A few leave at once. With hundreds, each waits its turn. Otherwise they could keep a leader from its own work, above
    all right after an election.
    """

    def __init__(self) -> None:
        self._free_at = 0.0

    def wait(self, now: float) -> float:
        """Seconds until one more request may leave."""
        self._free_at = max(self._free_at, now - _BURST_SECONDS) + 1 / PAGES_PER_SECOND
        return max(0.0, self._free_at - now)
