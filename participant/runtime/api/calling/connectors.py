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


class NoProgram(ValueError):
    """Nobody accepts connections at the socket in a folder."""


class _Server:
    def __init__(self) -> None:
        self.handshakes = asyncio.Semaphore(HANDSHAKES_MAX)
        self.last_error: Exception | None = None


class GradualConnector(aiohttp.BaseConnector):
    """A mixin that opens only a few connections at a time.

    A TLS handshake costs a server more than a call. While a burst waits here, earlier requests finish and free their
    connections for reuse. The pool keeps growing only if replies are slow.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments, limit=0, limit_per_host=CONNECTIONS_MAX)
        self._servers: WeakValueDictionary[object, _Server] = WeakValueDictionary()

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **keywords: Any) -> Connection:
        server = self._servers.setdefault(req.connection_key, _Server())
        earlier_error = server.last_error
        async with server.handshakes:
            # Otherwise the whole queue would wait out the connect timeout of a dead server, a few requests at a time.
            if server.last_error is not None and server.last_error is not earlier_error:
                raise server.last_error.with_traceback(None)
            try:
                return await super().connect(req, *arguments, **keywords)
            except (aiohttp.ClientConnectorError, TimeoutError) as error:
                server.last_error = error
                raise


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
        except (FileNotFoundError, ConnectionRefusedError):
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
