"""The port on which a participant behind a broker serves probes and metrics. No peer connects to it."""

from __future__ import annotations

import asyncio
import logging
from typing import cast
from urllib.parse import urlsplit

from participant.runtime.base.tasks import TaskSet
from participant.runtime.network.transports.shared_port import ServeRequests, SharedPort, stop_accepting
from protocol.system.descriptors import keep_from_children

log = logging.getLogger("cleancut.participant")


class MonitoringPort:
    """Listens at `listen`. Requests may name the host of `advertise`."""

    def __init__(self, listen: str, advertise: str) -> None:
        self._address = urlsplit(f"//{listen}")
        self.host_name = urlsplit(f"//{advertise or listen}").hostname
        self._tasks = TaskSet(lambda error: log.error("a request to %s has failed", listen, exc_info=error))
        self._shared: SharedPort | None = None
        self._server: asyncio.Server | None = None

    async def start(self, serve: ServeRequests) -> None:
        """Pass each connection to `serve`. Agents do not need this port, so they also run if it cannot be opened."""
        address = self._address
        self._shared = SharedPort(self._tasks, peer=_NotFound, requests=serve)
        loop = asyncio.get_running_loop()
        try:
            self._server = await loop.create_server(self._shared.protocol, address.hostname, address.port or 0)
        except OSError as error:
            log.warning("probes and metrics are not served at %s: %s; choose another listen=", address.netloc, error)
            return
        for listening in self._server.sockets:
            keep_from_children(listening.fileno())

    async def close(self) -> None:
        """Release the port, and close the connections that were not passed on."""
        server = self._server
        if server is None or self._shared is None:
            return
        self._server = None
        self._shared.stop()
        await self._tasks.close()
        self._shared.close()
        await stop_accepting(server)


class _NotFound(asyncio.Protocol):
    """Answers the request for any other path."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self._transport.write(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
        self._transport.close()
