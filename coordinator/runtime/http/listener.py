"""The listening socket of the API, with a limit for connections and a clear message if the address is taken."""

from __future__ import annotations

import asyncio
import errno
import socket
from typing import TYPE_CHECKING, Final

from coordinator.config import Address, HttpTlsConfig
from protocol.control.hosts import HTTP_HANDSHAKE_SECONDS, HTTP_IDLE_SECONDS
from protocol.errors import ConfigError
from protocol.keys import require_private
from protocol.limits import PARTICIPANTS_MAX
from protocol.system.descriptors import keep_from_children
from protocol.system.open_files import DescriptorShortage, files_max, raise_limit

if TYPE_CHECKING:
    import ssl

    from aiohttp import web


CONNECTIONS_MAX: Final = PARTICIPANTS_MAX + 1_000
"""Maximum number of TCP connections: one per participant, plus an allowance for API clients."""
IDLE_SECONDS_MAX: Final = HTTP_IDLE_SECONDS
_ACCEPT_QUEUE: Final = 512
FILES_KEPT: Final = 256 + _ACCEPT_QUEUE
"""Open files that are not for connections.

Journal, snapshots, store and the other coordinators need some, and a journal that cannot be
opened ends the process. asyncio accepts a whole queue of connections before the first one is refused.
"""


def https_context(files: HttpTlsConfig) -> ssl.SSLContext:
    """TLS settings with which the API speaks HTTPS.

    Raises:
        ConfigError: A file is missing, the key is open to others, or they are not a matching certificate and key.
    """
    import ssl

    for name, path in (("http_tls.cert", files.cert), ("http_tls.key", files.key)):
        if not path.is_file():
            raise ConfigError(name, f"{path} does not exist; `cleancut keys init` creates certificates")
    require_private("http_tls.key", files.key, files.key.stat().st_mode)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(files.cert, files.key)
    except (ssl.SSLError, OSError) as error:
        raise ConfigError(
            "http_tls", f"{files.cert} and {files.key} are not a matching certificate and key: {error}"
        ) from None
    return context


def raise_open_files() -> None:
    """Raise the limit of open files as far as the system allows and this process needs.

    A soft limit of 1,024 is common.
    """
    raise_limit(CONNECTIONS_MAX + FILES_KEPT)


def connections_max() -> int:
    """Open TCP connections that this process can afford."""
    return int(max(1, min(CONNECTIONS_MAX, files_max() - FILES_KEPT)))


class _RejectedConnection(asyncio.Protocol):
    """Refuse a connection beyond the limit."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        transport.abort()


class Listener:
    """Serves a set-up `web.AppRunner` at one address."""

    def __init__(self, runner: web.AppRunner, address: Address, *, tls: ssl.SSLContext | None = None) -> None:
        self._runner = runner
        self._tls = tls
        self._wanted = address
        self._connections_max = connections_max()
        self._server: asyncio.Server | None = None
        self.rejected_connections = 0
        """Connections refused because there were too many."""

    async def start(self) -> Address:
        """Bind and listen.

        Returns:
            The real address, with the port that the system chose for port 0.

        Raises:
            ConfigError: The address is taken, does not belong to this machine, or needs a right that this process does
                not have.
        """
        loop = asyncio.get_running_loop()
        self._shortage = DescriptorShortage.of(loop)
        try:
            self._server = await loop.create_server(
                self._protocol,
                self._wanted.host,
                self._wanted.port,
                backlog=_ACCEPT_QUEUE,
                reuse_address=True,
                ssl=self._tls,
                ssl_handshake_timeout=HTTP_HANDSHAKE_SECONDS if self._tls is not None else None,
                ssl_shutdown_timeout=1.0 if self._tls is not None else None,
            )
        except OSError as error:
            self._shortage.release()
            raise ConfigError("http", f"cannot listen on {self._wanted}: {_why(error)}") from None
        for listening in self._server.sockets:
            keep_from_children(listening.fileno())
        port = self._server.sockets[0].getsockname()[1]
        return Address(self._wanted.host, port)

    def _protocol(self) -> asyncio.BaseProtocol:
        server = self._runner.server
        assert server is not None
        if len(server.connections) >= self._connections_max:
            self.rejected_connections += 1
            self._shortage.warn()
            return _RejectedConnection()
        return server()

    def stop_listening(self) -> None:
        """Stop accepting connections. Open ones are unaffected."""
        if self._server is not None:
            self._server.close()
            self._server = None
            self._shortage.release()


def _why(error: OSError) -> str:
    if isinstance(error, socket.gaierror):
        return f"the host is not known ({error.strerror})"
    if error.errno == errno.EADDRINUSE:
        return "the address is in use; is another coordinator running there?"
    if error.errno == errno.EADDRNOTAVAIL:
        return "this machine does not have that address"
    if error.errno == errno.EACCES:
        return "permission denied; ports below 1024 are for root"
    return f"{errno.errorcode.get(error.errno or 0, 'error')}: {error.strerror}"
