"""The connection pools of a client. This imports aiohttp, so it is loaded with the first request."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakValueDictionary

import aiohttp

from protocol.errors import describe

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

    from aiohttp.connector import Connection

# ruff: noqa: ANN401 - aiohttp's own arguments

CONNECTIONS_MAX: Final = 4096
"""Per server. This exceeds a host's limit on waiting requests, so they cannot block the request they wait for."""
HANDSHAKES_MAX: Final = 8
"""Concurrent handshakes per server."""
_CONNECT_SECONDS_MAX: Final = 8.0
"""A vanished server looks like a slow one, and delays the attempt at the next server by this long."""
_SLOW_FOR_SECONDS: Final = 120.0
"""How long a raised timeout applies. It should outlast a burst."""


class NoProgram(ValueError):
    """Nobody accepts connections at the socket in a folder."""


class _Server:
    def __init__(self) -> None:
        self.handshakes = asyncio.Semaphore(HANDSHAKES_MAX)
        self.last_error: Exception | None = None


class GradualConnector(aiohttp.BaseConnector):
    """A mixin that opens only a few connections at a time, and gives a slow server longer for them.

    A TLS handshake costs a server more than a call. While a burst waits here, earlier requests finish and free their
    connections for reuse. The pool keeps growing only if replies are slow.

    The server also pays for a handshake that the client abandons, so retries with a fixed timeout can keep it busy
    forever. Each timeout therefore doubles the request's ``sock_connect`` for that server.
    """

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, limit=0, limit_per_host=CONNECTIONS_MAX, **keywords)
        self._servers: WeakValueDictionary[object, _Server] = WeakValueDictionary()
        self._slow: dict[object, tuple[float, float]] = {}
        """By server: its connect timeout, and until when that applies."""

    async def connect(self, req: aiohttp.ClientRequest, traces: Any, timeout: aiohttp.ClientTimeout) -> Connection:
        key = req.connection_key
        server = self._servers.setdefault(key, _Server())
        earlier_error = server.last_error
        async with server.handshakes:
            # Otherwise the whole queue would wait out the connect timeout of a dead server, a few requests at a time.
            if server.last_error is not None and server.last_error is not earlier_error:
                raise server.last_error.with_traceback(None)
            if key in self._slow:
                seconds, until = self._slow[key]
                if asyncio.get_running_loop().time() < until:
                    timeout = aiohttp.ClientTimeout(sock_connect=seconds)
            try:
                return await super().connect(req, traces, timeout)
            except (aiohttp.ClientConnectorError, TimeoutError) as error:
                server.last_error = error
                if isinstance(error, TimeoutError) and req.is_ssl() and timeout.sock_connect:
                    self._double_timeout(key, timeout.sock_connect)
                raise

    def _double_timeout(self, key: object, seconds: float) -> None:
        now = asyncio.get_running_loop().time()
        self._slow = {other: (limit, until) for other, (limit, until) in self._slow.items() if now < until}
        self._slow[key] = min(2 * seconds, _CONNECT_SECONDS_MAX), now + _SLOW_FOR_SECONDS


class NetworkConnector(GradualConnector, aiohttp.TCPConnector):
    """Connects over TCP."""


class FolderConnector(aiohttp.BaseConnector):
    """Connects to the socket in a folder, whose path may be too long for aiohttp's Unix connector."""

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        super().__init__(limit=CONNECTIONS_MAX)
        self._connect_socket = connect

    async def _create_connection(self, *_: object, **__: object) -> Any:
        try:
            connected = self._connect_socket()
        except FileNotFoundError, ConnectionRefusedError:
            raise NoProgram("is not running") from None
        except OSError as error:
            raise NoProgram(f"does not accept connections: {describe(error)}") from None
        return (await self._loop.create_unix_connection(self._factory, sock=connected))[1]


def was_not_sent(error: Exception) -> bool:
    """Whether a request that failed with this error cannot have arrived."""
    return isinstance(
        error,
        aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError | aiohttp.ServerFingerprintMismatch | NoProgram,
    )
