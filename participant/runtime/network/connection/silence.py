"""When a participant gives up a silent connection to a coordinator.

The coordinator may be frozen or cut off, or the network may only lose some packets. Hanging up at once would be wrong in the last case:
a new connection needs many more packets, and the leader gives a disconnected participant only a second unless its port answers.
So the old connection stays while all coordinators are dialed, until one answers that it leads.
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

PATIENCE: Final = 5
"""Without a leader elsewhere, the answer to a ping may take so many more times as long: 3 s in all."""
AGAIN_SECONDS: Final = 0.25
"""Pause before a coordinator that does not lead is dialed again. An election may be going on."""


async def outwait(
    pings: Pings, urls: Iterable[str], open_socket: Callable[[str], Awaitable[WebSocket]]
) -> tuple[str, WebSocket] | None:
    """Wait until the silent connection is heard again, a leader answers, or patience is over.

    Returns:
        The leader's URL and the new connection to it, if that came first.
    """
    found: list[tuple[str, WebSocket]] = []

    async def until_it_leads(url: str) -> None:
        while True:
            with contextlib.suppress(OSError, SnapshotError):  # told by the ordinary rounds, if it lasts
                socket = await open_socket(url)
                if socket.headers.get("cleancut-leader") == "1":
                    found.append((url, socket))
                    return
                socket.abort()
            await asyncio.sleep(AGAIN_SECONDS)

    async def until_heard() -> None:
        for _ in range(PATIENCE):
            if await pings.answered():
                return

    tasks = [asyncio.create_task(work) for work in (until_heard(), *map(until_it_leads, dict.fromkeys(urls)))]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return found.pop() if found and not pings.heard else None
    finally:
        for task in tasks:
            task.cancel()
        for _, socket in found:
            socket.abort()
