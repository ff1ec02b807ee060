"""In-memory TCP connections, implemented as asyncio transports. aiohttp's client and server run on them unchanged.

Bytes arrive in order. During the fault phase any write may break its connection: the write is lost or truncated, and
both ends are reset, immediately or after a long silence. A request can therefore fail before or after it takes effect.
A partition silences a connection in the same way, and a process crash resets it.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from typing import TYPE_CHECKING, Any, Final, TypeAlias, cast

import aiohttp
from aiohttp.client_proto import ResponseHandler

from participant.runtime.api.calling.connectors import GradualConnector
from simulations.cluster.participant import ParticipantProcess
from simulations.oracles.delivery.requests import RequestOracle
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable

    from aiohttp.client_reqrep import ClientRequest

    from simulations.cluster.api.clients import ClientProcess
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess

    Endpoint: TypeAlias = ParticipantProcess | CoordinatorProcess | ClientProcess

_SILENCE_NS_MAX: Final = 20 * SECOND
"""Longer than the clients wait for a host or a coordinator."""
_LOOPBACK: Final = ("127.0.0.1", 1)


class ConnectionEnd(asyncio.Transport):
    """One end of a connection. Until a protocol is attached, it also acts as the server's accepted socket."""

    peer: ConnectionEnd

    def __init__(self, connections: Connections, process: Endpoint, number: int, *, serves: bool) -> None:
        super().__init__({"sockname": _LOOPBACK, "peername": _LOOPBACK})
        self.process = process
        self.number = number
        self.serves = serves
        self.broken = False
        """If true, writes are silently dropped."""
        self._connections = connections
        self._protocol: Any = None
        self._inbox: deque[bytes | ConnectionError] = deque()
        """Empty bytes are the end of the stream."""
        self._paused = self._closing = False
        self._last = 0
        """Arrival time of the latest write. Later writes arrive after it, which preserves order."""
        self._answered: Callable[[bytes], None] | None = None
        process.loop.when_dropped[self] = self._died

    # --- for asyncio's protocols --------------------------------------------------------------------------------------

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Attach a protocol and deliver any buffered data to it."""
        self._protocol = protocol
        self.resume_reading()

    def recv(self, size: int, flags: int) -> bytes:
        """Return no data. A host peeks at new sockets for health checks, which the simulator never sends."""
        return b""

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes. The writer never has to wait."""
        if self._closing or not data:
            return
        if self._answered is not None:
            answered = self._answered
            self._answered = None
            answered(bytes(data))
        if not self.broken:
            self._connections.carry(self, bytes(data))

    def is_closing(self) -> bool:
        """Whether nothing can be written any more."""
        return self._closing

    def close(self) -> None:
        """Close the connection. The peer sees EOF after all data written so far."""
        if not self._closing and not self.broken:
            self.send(b"")
        self._end(None)

    abort = close

    def pause_reading(self) -> None:
        """Buffer incoming data."""
        self._paused = True

    def resume_reading(self) -> None:
        """Deliver the buffered data."""
        self._paused = False
        if self._inbox:
            self.process.loop.call_soon(self._deliver)

    # --- delivery -----------------------------------------------------------------------------------------------------

    def send(self, item: bytes | ConnectionError, after_ns: int = 0) -> None:
        """Schedule the arrival of data or an error at the peer."""
        connections = self._connections
        peer = self.peer
        at = self._last = max(self._last + 1, self.process.now + connections.latency_ns() + after_ns)
        self.process.world.at(
            at, connections.random, peer.process.enter, peer.process.loop.call_soon, peer.arrived, item
        )

    def reset(self, after_ns: int) -> None:
        """Break both directions now, and notify both ends after `after_ns`."""
        for end in (self, self.peer):
            end.broken = True
            end.send(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"), after_ns)

    def _died(self) -> None:
        self.process.now = max(self.process.now, self.process.world.now)
        if not self.broken:
            self.reset(0)

    def arrived(self, item: bytes | ConnectionError) -> None:
        """Receive data or an error from the peer. Incoming requests are also shown to the request oracle."""
        if self.serves and isinstance(item, bytes) and not self._closing:
            self._answered = self._connections.oracle.arrived(self.process, item) or self._answered
        self._inbox.append(item)
        self._deliver()

    def _deliver(self) -> None:
        while self._inbox and self._protocol is not None and not (self._paused or self._closing):
            item = self._inbox.popleft()
            if isinstance(item, ConnectionError):
                self._end(item)
            elif item:
                self._protocol.data_received(item)
            elif not self._protocol.eof_received():
                self._end(None)

    def _end(self, error: ConnectionError | None) -> None:
        if not self._closing:
            self._closing = True
            self.process.loop.when_dropped.pop(self, None)
            if self._protocol is not None:
                self.process.loop.call_soon(self._protocol.connection_lost, error)


class Connections:
    """Creates a cluster's HTTP connections and injects their faults."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.random = stream(cluster.options.seed, "http")
        self.oracle = RequestOracle(cluster)
        self._breaks = self.random.pick((0, 30, 100, 200))
        """Probability, per 1,000, that a write breaks its connection."""
        self._number = 0
        self.connectors: list[Connector] = []

    def abandon(self) -> None:
        """Discard all connectors at the end of the run."""
        for connector in self.connectors:
            connector.abandon()

    def latency_ns(self) -> int:
        """Return a random one-way latency in nanoseconds."""
        options = self._cluster.options
        return options.latency_ns + self.random.below(options.jitter_ns + 1)

    def carry(self, end: ConnectionEnd, data: bytes) -> None:
        """Deliver bytes to the peer, or break the connection."""
        cluster = self._cluster
        random = self.random
        spared = cluster.healing or any(getattr(side.process, "spared", False) for side in (end, end.peer))
        if self._are_partitioned(end.process, end.peer.process):
            cluster.probes.hit("http.partitioned")
            end.reset(log_uniform(random, 100 * MS, _SILENCE_NS_MAX))
        elif not spared and random.chance(self._breaks, 1000):
            cluster.probes.hit("http.answer_lost" if end.serves else "http.request_lost")
            if len(data) > 1 and random.chance(1, 2):
                end.send(data[: len(data) // 2])
            end.reset(log_uniform(random, 100 * MS, _SILENCE_NS_MAX) if random.chance(1, 6) else 0)
        else:
            end.send(data)

    def _are_partitioned(self, one: Endpoint, other: Endpoint) -> bool:
        """Whether a partition separates two processes. External clients reach everyone, even a host declared lost."""
        cluster = self._cluster
        hosts = [process.place for process in (one, other) if isinstance(process, ParticipantProcess)]
        coordinators = [process.name for process in (one, other) if process.name in cluster.log.names]
        if len(coordinators) == 2:
            return any(cluster.log.isolated.get(name) for name in coordinators)
        if len(hosts) + len(coordinators) < 2:
            return False
        return any(cluster.control_blocked(place, "".join(coordinators)) for place in hosts)

    async def connect(self, name: str) -> ConnectionEnd:
        """Connect the currently executing process to the server `name`. Across a partition, this hangs.

        Raises:
            ConnectionRefusedError: No such server is listening.
        """
        cluster = self._cluster
        client = cast("Endpoint", cluster.acting)
        await asyncio.sleep(2 * self.latency_ns() / SECOND)
        server = cluster.log.processes.get(name) or cluster.network.processes.get(name)
        if server is not None and self._are_partitioned(client, server):
            await client.loop.create_future()
        if server is None or not server.alive or not _listens(server):
            cluster.probes.hit("http.refused")
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        self._number += 1
        near = ConnectionEnd(self, client, self._number, serves=False)
        far = ConnectionEnd(self, server, self._number, serves=True)
        near.peer, far.peer = far, near
        server.enter(_accept, server, far)
        return near


def _listens(server: ParticipantProcess | CoordinatorProcess) -> bool:
    if isinstance(server, ParticipantProcess):
        return server.driver is not None and not server.driver.lifetime.closed
    return not server.stopping


def _accept(server: ParticipantProcess | CoordinatorProcess, end: ConnectionEnd) -> None:
    if isinstance(server, ParticipantProcess):
        assert server.driver is not None, "it listens"
        serve = server.driver.host_api._serve  # noqa: SLF001 - what a transport with a port is given
        server.run(serve(cast("socket.socket", end), tls=False), name="new connection")
    else:
        assert server.service is not None, "this world has the API"
        server.loop.create_task(server.service.accept(end), name="new connection")


class _Handler(ResponseHandler):
    """Hashes by connection number: aiohttp closes connections in set order, which must be deterministic."""

    number = 0

    def __hash__(self) -> int:
        return self.number


class Connector(aiohttp.BaseConnector):
    """Replaces ``aiohttp.TCPConnector``."""

    def __init__(self, connections: Connections, **_: object) -> None:
        super().__init__(limit=0)  # with a limit, aiohttp would pick waiters using the global random generator
        self._connections = connections
        connections.connectors.append(self)

    async def _create_connection(
        self,
        req: ClientRequest,
        traces: object,
        timeout: aiohttp.ClientTimeout,
    ) -> ResponseHandler:
        async with asyncio.timeout(timeout.sock_connect):
            try:
                end = await self._connections.connect(req.url.host or "")
            except ConnectionRefusedError as error:
                raise aiohttp.ClientConnectorError(req.connection_key, error) from None
        handler = _Handler(self._loop)
        handler.number = end.number
        end.set_protocol(handler)
        handler.connection_made(end)
        return handler

    def abandon(self) -> None:
        """Mark the connector closed at the end of the run, so that aiohttp does not warn about it."""
        self._closed = True


class ClientConnector(GradualConnector, Connector):
    """Replaces a client's `NetworkConnector`, with the same limit on concurrent handshakes."""
