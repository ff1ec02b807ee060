"""One TLS connection between two coordinators: handshake, framing and keepalives. It knows nothing of Raft."""

from __future__ import annotations

import asyncio
import socket
from typing import Protocol

import msgspec

from coordinator.runtime.raft.messages import (
    ALIVE_FRAME,
    LENGTH,
    Hello,
    decode_hello,
    encode_frame,
    frame_length,
)
from coordinator.runtime.raft.tls import explained, generation, peer_name, validity
from protocol.control.same_version import PROTOCOL_VERSION, other_version
from protocol.errors import MalformedFrame, RemoteProtocolError, SnapshotError
from protocol.ids import CoordinatorId, coordinator_id
from protocol.limits import RAFT_SEND_BYTES_MAX


class ConnectionOwner(Protocol):
    """What a connection needs from its transport."""

    id: CoordinatorId
    cluster: str

    def refusal(self, name: str, connection: Connection) -> str:
        """Return the reason to reject this peer, or "" to accept it."""
        ...

    def members_version(self) -> int:
        """Return the membership version to send in the hello."""
        ...

    def connection_opened(self, connection: Connection) -> None:
        """The connection knows its peer now."""
        ...

    def connection_closed(self, connection: Connection, reason: str) -> None:
        """The connection is gone, whether it knew its peer or not."""
        ...

    def is_rejoining(self) -> bool:
        """Whether this coordinator is catching up after losing its data."""
        ...

    def frame_received(self, connection: Connection, body: bytes) -> None:
        """One frame of a known peer; raises `SnapshotError` if the peer must be dropped."""
        ...


class Connection(asyncio.Protocol):
    """Either end of a connection.

    Args:
        owner: The transport.
        dialled: The peer that this side called; None on the accepting side, where the certificate says who it is.
        loop: The transport's loop.
    """

    def __init__(self, owner: ConnectionOwner, dialled: CoordinatorId | None, loop: asyncio.AbstractEventLoop) -> None:
        self._owner = owner
        self._dialled = dialled
        self._loop = loop
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._certified: str | None = None
        self._reason = ""
        self.peer: CoordinatorId | None = None
        """Who is at the other end, once certificate and hello agree."""
        self.peer_rejoining = False
        self.peer_members = self.peer_generation = 0
        self.peer_validity = 0, 0
        self.heard_at = self.last_sent_at = loop.time()
        self.closed: asyncio.Future[None] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The handshake of TLS is over, so the certificate is from our authority. Find out whose it is."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self.heard_at = self.last_sent_at = self._loop.time()
        raw = transport.get_extra_info("socket")
        if raw is not None:
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            self._certified = peer_name(transport.get_extra_info("peercert"))
            self.peer_validity = validity(transport.get_extra_info("peercert"))
            self.peer_generation = generation(transport.get_extra_info("peercert"))
            if self._dialled is not None and self._certified != self._dialled:
                raise RemoteProtocolError(f"{self._dialled}'s address shows the certificate of {self._certified!a}")
        except SnapshotError as error:
            # Close gracefully, so that the peer completes its handshake and can report who disconnected.
            self._reason = str(error)
            transport.close()
            return
        if self._dialled is not None:
            self._send_hello(self._dialled)

    def data_received(self, data: bytes) -> None:
        """Bytes arrived. Never keeps more than one frame."""
        self.heard_at = self._loop.time()
        self._buffer += data
        position = 0
        try:
            while len(self._buffer) - position >= LENGTH.size and not self._closing:
                length = frame_length(self._buffer[position : position + LENGTH.size], known=self.peer is not None)
                end = position + LENGTH.size + length
                if len(self._buffer) < end:
                    break
                body = bytes(self._buffer[position + LENGTH.size : end])
                position = end
                if self.peer is None:
                    self._on_hello(body)
                elif body:
                    self._owner.frame_received(self, body)
        except SnapshotError as error:
            self.abort(str(error))
            return
        del self._buffer[:position]

    def connection_lost(self, exc: Exception | None) -> None:
        """The connection has ended."""
        if not self._reason:
            if self.peer is None and self._certified and (exc is None or isinstance(exc, ConnectionError)):
                self._reason = (
                    f"{self._certified!a} hung up after it saw the certificate of {self._owner.id}; "
                    "it has another version of Cleancut, or its settings lack this name at this address, or this "
                    "cluster, or this coordinator is not in its group; its log says which"
                )
            elif exc is not None:
                self._reason = explained(exc)
        self._buffer.clear()
        if not self.closed.done():
            self.closed.set_result(None)
        self._owner.connection_closed(self, self._reason or "closed by the peer")

    def write(self, data: bytes) -> None:
        """Send bytes of whole frames; a peer that does not read is dropped and catches up later."""
        if self._transport is None or self._closing:
            return
        if self._transport.get_write_buffer_size() > RAFT_SEND_BYTES_MAX:
            self.abort("the peer is not reading its messages")
            return
        self.last_sent_at = self._loop.time()
        self._transport.write(data)

    def send_keepalive(self) -> None:
        """Send a keepalive frame."""
        self.write(ALIVE_FRAME)

    def abort(self, reason: str) -> None:
        """Drop the connection now; what was not sent is lost."""
        self._reason = reason
        if self._transport is not None:
            self._transport.abort()

    @property
    def _closing(self) -> bool:
        return self._transport is None or self._transport.is_closing()

    def _send_hello(self, target: CoordinatorId) -> None:
        hello = Hello(
            version=PROTOCOL_VERSION,
            cluster=self._owner.cluster,
            source=self._owner.id,
            target=target,
            rejoining=self._owner.is_rejoining(),
            members=self._owner.members_version() or msgspec.UNSET,
        )
        self.write(encode_frame(hello))

    def _refuse_version(self, version: int) -> None:
        """Answer the hello and close gracefully, so that the peer can report the version mismatch too."""
        assert self._transport is not None
        assert self._certified is not None
        peer = coordinator_id(self._certified)
        if self._dialled is None:
            self._send_hello(peer)
        self._reason = other_version(f"coordinator {peer}", version, self._owner.id)
        self._transport.close()

    def _on_hello(self, body: bytes) -> None:
        hello = decode_hello(body)
        if hello.version != PROTOCOL_VERSION:
            self._refuse_version(hello.version)
            return
        if hello.cluster != self._owner.cluster:
            raise MalformedFrame(f"the peer belongs to cluster {hello.cluster[:80]!a}")
        if hello.source != self._certified or hello.target != self._owner.id:
            raise RemoteProtocolError(
                f"identity mismatch at {self._owner.id}: the holder of certificate {self._certified!a} "
                f"claims to be {hello.source[:80]!a} connecting to {hello.target[:80]!a}"
            )
        self.peer_members = hello.members or 0
        if refusal := self._owner.refusal(hello.source, self):
            raise RemoteProtocolError(refusal)
        self.peer = coordinator_id(hello.source)
        self.peer_rejoining = hello.rejoining
        if self._dialled is None:
            self._send_hello(self.peer)
        self._owner.connection_opened(self)
