"""Decides when to abandon a silent connection to a coordinator.

The coordinator may be frozen or partitioned, or the network may just be lossy. In the last case, disconnecting would be
harmful: a new connection needs many more packets, and the leader allows a disconnected participant only one second
unless its port responds. So the old connection stays open while all coordinators are dialed in search of a leader.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from participant.runtime.base.pings import Pings
    from participant.runtime.network.transports.websocket.connection import WebSocket

EXTRA_PONG_TIMEOUTS: Final = 5
"""Number of extra pong timeouts to wait if no other leader is found: 3 s in total."""
REDIAL_SECONDS: Final = 0.25
"""Delay before redialing a coordinator that is not the leader. An election may be in progress."""


async def wait_for_pong_or_leader(
    pings: Pings, urls: Iterable[str], open_socket: Callable[[str], Awaitable[WebSocket]]
) -> tuple[str, WebSocket] | None:
    """Wait until the silent connection responds, a leader is found, or the timeout expires.

    Returns:
        The leader's URL and the new connection to it, if that came first.
    """
    leaders: list[tuple[str, WebSocket]] = []

    async def until_it_leads(url: str) -> None:
        while True:
            with contextlib.suppress(OSError, SnapshotError):  # The reconnect loop reports persistent errors.
                socket = await open_socket(url)
                if socket.headers.get("cleancut-leader") == "1":
                    leaders.append((url, socket))
                    return
                socket.abort()
            await asyncio.sleep(REDIAL_SECONDS)

    async def until_heard() -> None:
        for _ in range(EXTRA_PONG_TIMEOUTS):
            if await pings.answered():
                return

    tasks = [asyncio.create_task(work) for work in (until_heard(), *map(until_it_leads, dict.fromkeys(urls)))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return leaders.pop() if leaders and not pings.received else None
    finally:
        for task in tasks:
            task.cancel()
        for _, socket in leaders:
            socket.abort()
