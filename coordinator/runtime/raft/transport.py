"""Implements pysyncobj's transport on asyncio and mutual TLS.

Each pair of coordinators has one connection, which the greater id dials. After a membership change it may not know
its peer, so the lesser id also dials after a delay. Messages are queued until `flush` has synced the journal
(`Replica.flush`), so a crash cannot lose a vote or acknowledgement that was already sent.
"""

from __future__ import annotations

import asyncio
import logging
import ssl
from typing import TYPE_CHECKING, Any, Final

from coordinator.runtime.raft import tls
from coordinator.runtime.raft.config import split_address
from coordinator.runtime.raft.connection import Connection
from coordinator.runtime.raft.messages import decode_message, encode_frame
from coordinator.runtime.raft.pinned import Member, Transport
from protocol.errors import ConfigError, RemoteProtocolError
from protocol.ids import CoordinatorId
from protocol.limits import RAFT_UNKNOWN_CONNECTIONS_MAX

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable, Coroutine

    from coordinator.runtime.raft.config import RaftConfig
    from coordinator.runtime.raft.replica import Replica
    from coordinator.runtime.raft.seats import Members

logger = logging.getLogger(__name__)

_REPEAT_SECONDS: Final = 300.0


class TlsTransport(Transport):  # type: ignore[misc] # the library is untyped
    """Connections to all other coordinators.

    Args:
        config: Peers, addresses, certificates, clocks.
        loop: The loop that everything here runs in.
        traffic: Called when a tick is due because something arrived.
        failed: Called with an exception that came out of the library: its state may be torn.
    """

    def __init__(
        self,
        config: RaftConfig,
        loop: asyncio.AbstractEventLoop,
        *,
        traffic: Callable[[], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        super().__init__(None, None, [])
        self.id = config.id
        self.cluster = str(config.cluster)
        self._config = config
        self._loop = loop
        self._traffic = traffic
        self._failed = failed
        self._dialling: dict[CoordinatorId, tuple[str, asyncio.Task[None]]] = {}
        self._members: Members | None = None
        self._connections: dict[CoordinatorId, Connection] = {}
        self._unknown: list[Connection] = []
        self._outgoing: list[tuple[Connection, bytes]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._listener: socket.socket | None = None
        self._server_tls: ssl.SSLContext | None = None
        self._client_tls: ssl.SSLContext | None = None
        self._destroyed = False
        self._replica: Replica | None = None
        self._warned_at: dict[str, float] = {}
        self.certificates: dict[str, tuple[int, int]] = {}
        """Peer -> the validity period of the last certificate that it presented."""
        self.refused: dict[str, int] = {}
        """Reason -> number of connections that closed before identifying their peer. Only recent reasons are kept."""

    # Start and end.

    def bind(self) -> None:
        """Read the certificates and bind the listening socket, exactly to the configured address.

        A group of one does not call this before it grows.

        Raises:
            ConfigError: Certificates or port are not usable.
        """
        if self._listener is not None:
            return
        if self._config.tls is None:
            raise ConfigError("tls", "is required with more than one coordinator")
        name = tls.own_name(self._config.tls)
        if name != self.id:
            raise ConfigError("tls.cert", f"it is the certificate of {name!a}, this coordinator is {self.id}")
        self._server_tls = tls.server_context(self._config.tls)
        self._client_tls = tls.client_context(self._config.tls)
        tls.report_refusals(self._server_tls, self._count_refused)
        tls.report_refusals(self._client_tls, self._count_refused)
        self._listener = _listen(self._config.listen)
        self._spawn(self._accept(self._listener))

    @property
    def address(self) -> str | None:
        """The bound address, None where nothing is bound."""
        if self._listener is None:
            return None
        host, port = self._listener.getsockname()[:2]
        return f"{host}:{port}"

    def start(self, replica: Replica) -> None:
        """Accept and dial from now on."""
        self._replica = replica
        self.follow()

    def follow(self) -> None:
        """Open and close connections to match the current membership.

        Raises:
            ConfigError: As `bind`.
        """
        assert self._replica is not None, "start comes first"
        membership = self._replica.membership
        if membership.current is self._members:
            return
        members = self._members = membership.current
        wanted = {}
        for peer in map(CoordinatorId, membership.peers):
            self.bind()
            seat = members.seats.get(peer)
            if self.id > peer or members.version:
                wanted[peer] = self._config.peers[peer] if seat is None else self._config.seat(peer, seat).raft
        for peer, (address, task) in list(self._dialling.items()):
            if wanted.get(peer) != address:
                task.cancel()
                del self._dialling[peer]
        for peer, address in wanted.items():
            if peer not in self._dialling and address:
                self._dialling[peer] = address, self._spawn(self._dial(peer, address))
        for peer, connection in list(self._connections.items()):
            if refusal := self.refusal(peer, connection):
                connection.abort(refusal)
        self.certificates = {name: validity for name, validity in self.certificates.items() if name in membership.peers}

    def destroy(self) -> None:
        """Close everything at once; called by the library as well."""
        self._destroyed = True
        self._outgoing.clear()
        for task in self._tasks:
            task.cancel()
        for connection in [*self._unknown, *self._connections.values()]:
            connection.abort("this coordinator is shutting down")
        if self._listener is not None:
            self._listener.close()

    async def wait_closed(self) -> None:
        """Wait for the transport's tasks to end. Call `destroy` first."""
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await asyncio.sleep(0)

    # What the library calls.

    def send(self, node: Any, message: dict[str, Any]) -> bool:  # noqa: ANN401 - the library is untyped
        """Queue a message for `flush`; False if the peer is not connected."""
        connection = self._connections.get(node.id)
        if connection is None:
            return False
        assert self._replica is not None, "connections exist only after start"
        self._outgoing.append((connection, encode_frame(self._replica.guards.outgoing(message))))
        return True

    # What the driver calls.

    def flush(self) -> bool:
        """Make the journal durable, and send the queue; returns whether the journal had anything to write.

        Raises:
            JournalPoisoned: No vote or acknowledgement was sent.
        """
        assert self._replica is not None, "start comes first"
        return self._replica.flush(self._send_queue)

    def _send_queue(self) -> None:
        if self._outgoing:
            frames = self._outgoing
            self._outgoing = []
            by_connection: dict[int, tuple[Connection, list[bytes]]] = {}
            for connection, frame in frames:
                by_connection.setdefault(id(connection), (connection, []))[1].append(frame)
            for connection, parts in by_connection.values():
                connection.write(b"".join(parts))

    def check(self) -> None:
        """Send keepalives on idle connections, and close those that have been silent for too long."""
        now = self._loop.time()
        timing = self._config.timing
        for connection in list(self._connections.values()):
            if now - connection.heard_at > timing.connection:
                connection.abort(f"silent for {timing.connection} s")
            elif now - connection.last_sent_at > timing.connection / 3:
                connection.send_keepalive()
        for connection in list(self._unknown):
            if now - connection.heard_at > timing.handshake:
                connection.abort(f"did not identify itself within {timing.handshake} s")

    def connected(self, peer: CoordinatorId) -> bool:
        """Whether a peer's connection is up."""
        return peer in self._connections

    def rejoins(self, peer: CoordinatorId) -> bool:
        """Whether a peer is connected, and had no data when it connected."""
        connection = self._connections.get(peer)
        return connection is not None and connection.peer_rejoining

    # What connections call.

    def refusal(self, name: str, connection: Connection) -> str:
        if self._replica is None or not self._replica.membership.admits(name, connection.peer_members):
            return f"certificate of {name!a}, who is not in this group"
        if self._replica.membership.has_revoked(name, connection.peer_generation):
            hint = "use a new id, or let `cleancut coordinators add --dir` make a new certificate"
            return f"this certificate of {name!a} was revoked when that id was removed; {hint}"
        return ""

    def members_version(self) -> int:
        return 0 if self._replica is None else self._replica.membership.current.version

    def is_rejoining(self) -> bool:
        return self._replica is not None and self._replica.journal.rejoining

    def connection_opened(self, connection: Connection) -> None:
        """See `ConnectionOwner`. A newer connection replaces the older: the peer has restarted or given it up."""
        assert connection.peer is not None, "opened means known"
        self._drop_unknown(connection)
        self.certificates[connection.peer] = connection.peer_validity
        older = self._connections.get(connection.peer)
        self._connections[connection.peer] = connection
        if older is not None:
            older.abort("replaced by a newer connection")
        node = Member(connection.peer)
        assert self._replica is not None, "connections exist only after start"
        self._replica.guards.connected(node, rejoining=connection.peer_rejoining)
        self._onNodeConnected(node)
        self._traffic()

    def connection_closed(self, connection: Connection, reason: str) -> None:
        self._drop_unknown(connection)
        if connection.peer is None:
            self._count_refused(reason)
        elif self._connections.get(connection.peer) is connection:
            logger.info("coordinator %s: connection to %s was lost: %s", self.id, connection.peer, reason)
            del self._connections[connection.peer]
            if not self._destroyed:
                self._onNodeDisconnected(Member(connection.peer))
                self._traffic()

    def frame_received(self, connection: Connection, body: bytes) -> None:
        assert connection.peer is not None, "frames come from known peers"
        if self._destroyed or self._connections.get(connection.peer) is not connection:
            return
        message = decode_message(body)
        node = Member(connection.peer)
        assert self._replica is not None, "connections exist only after start"
        try:
            answers = self._replica.guards.receive(
                node, message, lambda filtered: self._onMessageReceived(node, filtered)
            )
        except RemoteProtocolError:
            raise
        except Exception as error:  # noqa: BLE001 - whatever the library raised in the middle: its state may be torn
            self._failed(error)
            return
        for answer in answers:
            self._outgoing.append((connection, encode_frame(answer)))
        self._traffic()

    # Inside.

    async def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                accepted, _ = await self._loop.sock_accept(listener)
            except OSError as error:
                self._warn(f"cannot accept connections: {error}")
                await asyncio.sleep(self._config.timing.reconnect)
                continue
            if len(self._unknown) >= RAFT_UNKNOWN_CONNECTIONS_MAX:
                accepted.close()
                self._count_refused("too many unknown connections")
                continue
            connection = Connection(self, None, self._loop)
            self._unknown.append(connection)
            self._spawn(self._welcome(connection, accepted))

    async def _welcome(self, connection: Connection, accepted: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(
                lambda: connection,
                accepted,
                ssl=self._server_tls,
                ssl_handshake_timeout=self._config.timing.handshake,
                ssl_shutdown_timeout=self._config.timing.handshake,
            )
        except OSError as error:  # ssl.SSLError is one
            self._drop_unknown(connection)
            self._count_refused(f"TLS: {tls.explained(error)}")

    async def _dial(self, peer: CoordinatorId, address: str) -> None:
        host, port = split_address(f"peers.{peer}", address)
        while True:
            if self.id < peer:
                await asyncio.sleep(self._config.timing.connection)
            if (other := self._connections.get(peer)) is not None:
                await asyncio.shield(other.closed)
                continue
            connection = Connection(self, peer, self._loop)
            try:
                # Without a limit, an attempt to reach a host that drops packets takes two minutes, with pauses of up to
                # a minute. The host may be back long before.
                async with asyncio.timeout(self._config.timing.handshake):
                    await self._loop.create_connection(
                        lambda connection=connection: connection,
                        host,
                        port,
                        ssl=self._client_tls,
                        server_hostname="",
                        ssl_handshake_timeout=self._config.timing.handshake,
                        ssl_shutdown_timeout=self._config.timing.handshake,
                    )
                self._unknown.append(connection)
                await asyncio.shield(connection.closed)
            except ssl.SSLError as error:
                self._count_refused(f"TLS with {peer}: {tls.explained(error)}")
            except OSError as error:
                logger.debug("coordinator %s cannot reach %s: %s", self.id, peer, error)
            await asyncio.sleep(self._config.timing.reconnect)

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)
        return task

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._failed(error)

    def _drop_unknown(self, connection: Connection) -> None:
        if connection in self._unknown:
            self._unknown.remove(connection)

    def _count_refused(self, reason: str) -> None:
        if reason not in self.refused and len(self.refused) >= RAFT_UNKNOWN_CONNECTIONS_MAX:
            self.refused.pop(next(iter(self.refused)))
        self.refused[reason] = self.refused.get(reason, 0) + 1
        # A reset is not worth a warning: it comes from a port check, or a peer that already has the reason.
        if not self._destroyed and "reset" not in reason.lower():
            self._warn(f"lost or refused a new connection: {reason}")

    def _warn(self, text: str) -> None:
        """Log a warning, rate-limited per text because peers retry several times a second."""
        now = self._loop.time()
        self._warned_at = {warning: at for warning, at in self._warned_at.items() if now - at < _REPEAT_SECONDS}
        if text not in self._warned_at and len(self._warned_at) < RAFT_UNKNOWN_CONNECTIONS_MAX:
            self._warned_at[text] = now
            logger.warning("coordinator %s %s", self.id, text)


def _listen(address: str) -> socket.socket:
    import socket

    host, port = split_address("raft", address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.socket(family, socket.SOCK_STREAM)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.settimeout(0)
        listener.bind((host, port))
        listener.listen(RAFT_UNKNOWN_CONNECTIONS_MAX)
    except OSError as error:
        listener.close()
        raise ConfigError("raft", f"cannot listen on {address}: {error.strerror}") from error
    return listener
