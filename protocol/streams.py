"""Event names and ids of the streams that turns send to their callers. `participant.agents.streaming` has the rules.

An event id is ``edition-number``. The edition identifies one version of the stream, and the number an item in it.
"""

from __future__ import annotations

import re
from typing import Final

ITEM: Final = "item"
RESTARTED: Final = "restarted"
MISSED: Final = "missed"

PAGES_PER_SECOND: Final = 250
_BURST_SECONDS: Final = 0.1

START_POSITION: Final = "0-0"
"""The position of a listener that has not received any item."""
EVENT_ID: Final = re.compile(r"([0-9a-z.]{1,80})-([0-9]{1,18})")


def event_id(edition: str, number: int) -> str:
    """Return the id with which a listener resumes after this event."""
    return f"{edition}-{number}"


def parse_event_id(last_id: str) -> tuple[str, int]:
    """Parse an event id into edition and number. An empty id means the start.

    Raises:
        ValueError: It is not an event id.
    """
    match = EVENT_ID.fullmatch(last_id or START_POSITION)
    if match is None:
        raise ValueError(f"{last_id[:60]!a} is not a valid stream event id")
    return match[1], int(match[2])


def take_complete_events(buffer: bytearray, piece: bytes) -> bytes:
    """Append server-sent event data to the buffer, then remove and return the complete events."""
    searched = max(0, len(buffer) - 1)
    buffer += piece
    if (end := buffer.rfind(b"\n\n", searched)) < 0:
        return b""
    complete = bytes(buffer[: end + 2])
    del buffer[: end + 2]
    return complete


class RateLimiter:
    """Rate-limits a process's repeated requests: stream polls and retries.

    A small burst is allowed. Unthrottled, hundreds of requests could overload the leader, especially right after an
    election.
    """

    def __init__(self) -> None:
        self._free_at = 0.0

    def wait(self, now: float) -> float:
        """Reserve a slot, and return the seconds to wait before sending."""
        self._free_at = max(self._free_at, now - _BURST_SECONDS) + 1 / PAGES_PER_SECOND
        return max(0.0, self._free_at - now)
