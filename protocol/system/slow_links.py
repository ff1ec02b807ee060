"""Keeps a connection alive while a large message crosses a slow link.

Pings and heartbeats wait behind such a message. So its receiver takes the arriving bytes as a sign of life, and sends
pongs that nobody has asked for (RFC 6455, 5.5.3).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from protocol.limits import SLOW_LINK_BYTES_PER_SECOND

NOTIFY_SECONDS: Final = 0.1
"""Well below the time that the answer to a ping may take."""
PIECE_BYTES_MIN: Final = 500
"""Less than a full TCP segment, and more than a ping."""


def seconds_for(size: int) -> float:
    """Return the extra timeout for transferring this many bytes."""
    return size / SLOW_LINK_BYTES_PER_SECOND


class Arrivals:
    """Wraps an asyncio protocol, and calls `moving` a few times a second while bulk data arrives."""

    def __init__(self, stream: Any, clock: Callable[[], float], moving: Callable[[], object]) -> None:  # noqa: ANN401 - asyncio is for drivers
        self._protocol = stream.get_protocol()
        self._clock = clock
        self._moving = moving
        self._due = 0.0
        stream.set_protocol(self)

    def data_received(self, data: bytes) -> None:
        self._protocol.data_received(data)
        if len(data) >= PIECE_BYTES_MIN and (now := self._clock()) >= self._due:
            self._due = now + NOTIFY_SECONDS
            self._moving()

    def __getattr__(self, name: str) -> object:
        return getattr(self._protocol, name)
