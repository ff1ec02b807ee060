"""Lets peers and clients use one port. The first bytes of a connection tell who has opened it.

These bytes must stay unread, since a TLS handshake needs them. asyncio cannot peek, so the socket is detached from the
event loop on accept, and reattached once the connection has been classified.
"""

from __future__ import annotations

import asyncio
import re
import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol, cast, runtime_checkable

from protocol.control.hosts import HTTP_IDLE_SECONDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.base.tasks import TaskSet

_TLS: Final = b"\x16"
_REQUEST: Final = re.compile(rb"[A-Z]{3,7} /(v1/|metrics)")
PROBE: Final = re.compile(rb"(GET|HEAD) /(healthz|livez)[ ?]")
_TOO_SHORT: Final = re.compile(rb"[A-Z]{1,7}( (/(v1?|[hl][a-z]{0,6}|m[a-z]{0,5})?)?)?")
_PAUSE_SECONDS: Final = 0.02


class ServeRequests(Protocol):
    async def __call__(self, connected: socket.socket, *, tls: bool) -> None:
        """Take over a client's connection."""
        ...


@runtime_checkable
class SharesPort(Protocol):
    """A transport that has a port."""

    def share_port(self, serve: ServeRequests) -> None:
        """Give the connections of clients to this function."""
        ...


class SharedPort:
    """Dispatches each connection on a port to the peer protocol or the HTTP server.

    Args:
        tasks: The transport's task set.
        peer: Creates the protocol for a peer connection.
        requests: Serves a client connection.
    """

    def __init__(self, tasks: TaskSet, *, peer: Callable[[], asyncio.BaseProtocol], requests: ServeRequests) -> None:
        self._tasks = tasks
        self._peer = peer
        self._requests = requests
        self._closed = False
        self.unsorted: set[socket.socket] = set()

    def protocol(self) -> asyncio.BaseProtocol:
        """Create the protocol for a newly accepted connection."""
        return _Accepted(self._accepted)

    def stop(self) -> None:
        """Refuse new connections. Call this before cancelling the tasks, so that no task starts afterwards."""
        self._closed = True

    def close(self) -> None:
        """Close the connections that are not yet dispatched. Call this after the tasks have finished."""
        while self.unsorted:
            self.unsorted.pop().close()

    def _accepted(self, transport: asyncio.Transport) -> None:
        with suppress(OSError):  # no more files can be opened
            if not self._closed:
                self.unsorted.add(connected := transport.get_extra_info("socket").dup())
                self._tasks.spawn(self._dispatch(connected), name="new connection")
        transport.abort()

    async def _dispatch(self, connected: socket.socket) -> None:
        try:
            async with asyncio.timeout(HTTP_IDLE_SECONDS / 3):
                first = await _first_bytes(connected)
            if first.startswith(_TLS) or _REQUEST.match(first) or PROBE.match(first):
                await self._requests(connected, tls=first.startswith(_TLS))
            elif first:
                await asyncio.get_running_loop().connect_accepted_socket(self._peer, connected)
            else:
                connected.close()  # A coordinator's liveness check connects without sending anything.
        except BaseException as error:
            connected.close()
            if not isinstance(error, OSError):
                raise
        finally:
            self.unsorted.discard(connected)


async def stop_accepting(server: asyncio.Server) -> None:
    """Accept no more connections, and wait until those just accepted are closed.

    asyncio makes a connection's transport one turn of the event loop after it has accepted the socket. If the
    server is closed in between, that fails, and nobody closes the socket.
    """
    for listening in server.sockets:
        asyncio.get_running_loop().remove_reader(listening.fileno())
    await asyncio.sleep(0)
    server.close()
    for _ in range(2):  # `connection_made`, then `connection_lost`
        await asyncio.sleep(0)


class _Accepted(asyncio.Protocol):
    def __init__(self, accepted: Callable[[asyncio.Transport], None]) -> None:
        self._accepted = accepted

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._accepted(cast("asyncio.Transport", transport))


async def _first_bytes(connected: socket.socket) -> bytes:
    """Peek at enough bytes to classify the connection. Returns b"" if the other end has closed it."""
    loop = asyncio.get_running_loop()
    readable = asyncio.Event()
    connected.setblocking(False)  # noqa: FBT003 (the shape of the standard library)
    loop.add_reader(connected.fileno(), readable.set)
    try:
        await readable.wait()
    finally:
        loop.remove_reader(connected.fileno())
    while _TOO_SHORT.fullmatch(first := connected.recv(16, socket.MSG_PEEK)):  # noqa: ASYNC110 - unread bytes keep it readable
        await asyncio.sleep(_PAUSE_SECONDS)
    return first
