"""Aborts requests to a vanished or frozen worker, so that they can be retried at the agents' next host.

Such a worker does not close its connections, and a healthy reply can also take long. So a worker that is silent while
requests are pending is pinged, and any response counts. The ping timeout (`patience`) doubles after each failure,
because the worker may only be busy or distant.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Final

_QUIET_SECONDS: Final = 0.75
_PATIENCE_SECONDS: Final = 1.0
_PATIENCE_SECONDS_MAX: Final = 16.0
_SECONDS_PER_REQUEST: Final = 0.02
"""A ping waits behind the pending requests, so each of them extends its timeout."""
_DECAY: Final = 0.9
"""A throttled worker runs in spurts, so one quick ping proves little. Each aborted request costs it a new handshake."""
_SERVERS_MAX: Final = 1024
"""Above this number, servers without pending requests are evicted."""


class _Server:
    def __init__(self) -> None:
        self.waiting: set[asyncio.Timeout] = set()
        self.heard_at = 0.0
        self.patience = _PATIENCE_SECONDS
        self.watch: asyncio.Task[None] | None = None


class SilentServers:
    """A failure detector for the requests of one event loop."""

    def __init__(self) -> None:
        self._servers: dict[str, _Server] = {}
        self._clock = asyncio.get_running_loop().time

    @asynccontextmanager
    async def watching(self, url: str, ping: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
        """Wrap an idempotent request. Raises `TimeoutError` if neither it nor `ping` gets a response."""
        if (server := self._servers.get(url)) is None:
            if len(self._servers) >= _SERVERS_MAX:
                self._servers = {name: known for name, known in self._servers.items() if known.watch}
            server = self._servers[url] = _Server()
        if not server.waiting:
            server.heard_at = self._clock()
        if server.watch is None:
            server.watch = asyncio.create_task(self._watch(server, ping), name="pings", context=contextvars.Context())
        async with asyncio.timeout(None) as limit:
            server.waiting.add(limit)
            try:
                yield
            finally:
                server.waiting.discard(limit)
        server.heard_at = self._clock()

    async def _watch(self, server: _Server, ping: Callable[[], Awaitable[object]]) -> None:
        while server.waiting:
            asked_at = self._clock()
            left = server.heard_at + _QUIET_SECONDS - asked_at
            if left > 0:
                await asyncio.sleep(left)
                continue
            seconds = min(server.patience + len(server.waiting) * _SECONDS_PER_REQUEST, _PATIENCE_SECONDS_MAX)
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await ping()
                server.heard_at = self._clock()
                server.patience = max(_PATIENCE_SECONDS, 2 * (server.heard_at - asked_at), server.patience * _DECAY)
            if server.heard_at < asked_at:
                server.patience = min(2 * server.patience, _PATIENCE_SECONDS_MAX)
                while server.waiting:
                    server.waiting.pop().reschedule(0)
        server.watch = None

    async def close(self) -> None:
        """Stop pinging."""
        if tasks := [server.watch for server in self._servers.values() if server.watch is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
