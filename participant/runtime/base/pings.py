"""Keepalive pings whose timeout excludes time during which the event loop was blocked.

Libraries time their pings by the clock. After user code has blocked the loop, they see a timeout and close a connection
whose reply is already waiting in the socket.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

_POLLS: Final = 5
"""The timeout is split into this many sleeps. A blocked loop uses up only one of them, however long it is blocked."""


class Pings:
    """Detects that the peer of one connection has stopped responding.

    Args:
        ping: Starts sending a ping.
        seconds: The interval between pings. The reply timeout is half of it.
    """

    def __init__(self, ping: Callable[[], object], seconds: float) -> None:
        self._ping = ping
        self._seconds = seconds
        self.received = False
        """Set this whenever anything arrives."""

    async def wait_for_silence(self) -> None:
        """Return when nothing has arrived after a ping."""
        while True:
            await asyncio.sleep(self._seconds)
            self.received = False
            self._ping()
            if not await self.answered():
                return

    async def answered(self) -> bool:
        """Wait up to the reply timeout. Return whether anything has arrived since the last ping."""
        for _ in range(_POLLS):
            await asyncio.sleep(self._seconds / 2 / _POLLS)
            if self.received:
                return True
        return False
