"""In-memory TCP for asyncio protocols: bytes are delayed and re-segmented, buffers fill, and connections break.

A socket sends a reset if it is closed with unread bytes, or receives bytes after closing. A reset discards whatever
its receiver has not read yet.
"""

# ruff: noqa: SLF001 - the two ends of a connection know each other

from __future__ import annotations

import asyncio
import errno
from collections import deque
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from simulations.cluster.event_loop import SimulatedLoop
from simulations.world.event_queue import MS, US, Process
from simulations.world.prng import log_uniform

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.event_queue import World
    from simulations.world.prng import Prng
    from simulations.world.probes import Probes

PORT: Final = 7000
_END: Final = b""
_RESET: Final = None


class Network:
    """The listening hosts, and the latency and bandwidth of the links."""

    def __init__(self, world: World, random: Prng, probes: Probes) -> None:
        self.world = world
        self.random = random
        self.probes = probes
        self.latency_ns = log_uniform(random, 50 * US, 20 * MS)
        self.byte_ns = random.pick((1, 10, 500))
        self.window = random.pick((16_384, 131_072))
        """Maximum bytes that a socket may have sent and its peer has not yet read."""
        self.listeners: dict[str, tuple[Host, Callable[[], asyncio.BaseProtocol]]] = {}
        self.held_until: dict[str, int] = {}
        """Machine -> the end of its partition. TCP keeps the bytes, and delivers them then."""

    def connect(self, host: Host, to: str) -> Socket:
        """A connection to the machine of this name. Raises `ConnectionRefusedError`."""
        if to not in self.listeners or host.killed:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        server, protocol = self.listeners[to]
        own = Socket(host)
        other = Socket(server)
        own.other, other.other = other, own
        server.loop.call_soon(lambda: other.attach(protocol()))
        return own

    async def connected_socket(self, to: str, _port: int) -> Socket:
        """As `participant.runtime.network.transports.websocket.opening.connected_socket`."""
        await asyncio.sleep(2 * self.latency_ns / 1e9)
        loop = asyncio.get_running_loop()
        assert isinstance(loop, _Loop), "only hosts dial"
        return self.connect(loop.host, to)


class Host(Process):
    """A process with an event loop and sockets."""

    def __init__(self, network: Network, name: str, step_ns: int) -> None:
        super().__init__(network.world, network.random, name)
        self.network = network
        self.loop = _Loop(self, step_ns)
        self.sockets: list[Socket] = []
        """The open sockets."""
        self.killed = False

    def kill(self) -> None:
        """Close all sockets and refuse new ones. The loop keeps running so that its tasks can finish."""
        self.killed = True
        self.stop_listening()
        for socket in list(self.sockets):
            socket.abort()
        self.resume()

    def stop_listening(self) -> None:
        """Connections to this machine are refused, unless a later process listens there."""
        listeners = self.network.listeners
        if self.name in listeners and listeners[self.name][0] is self:
            del listeners[self.name]


class _Loop(SimulatedLoop):
    def __init__(self, host: Host, step_ns: int) -> None:
        super().__init__(host, host.random, step_ns=step_ns)
        self.host = host
        self.in_order = True  # publishes that begin together rely on it

    async def create_server(self, protocol: Any, *_: object, **__: object) -> Any:  # type: ignore[override]  # noqa: ANN401 - as far as it is used
        if not self.host.killed:
            self.host.network.listeners[self.host.name] = self.host, protocol
        port = SimpleNamespace(fileno=lambda: -1, getsockname=lambda: (self.host.name, PORT))
        return SimpleNamespace(sockets=[port], close=self.host.stop_listening)

    async def create_connection(self, protocol: Any, *, sock: Socket, **_: object) -> None:  # type: ignore[override]  # noqa: ANN401 - as above
        sock.attach(protocol())

    def remove_reader(self, _descriptor: object, /) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if "exception" in context and "handle" in context:
            self.fail(context["exception"])


class Socket(asyncio.Transport):
    """One end of a connection."""

    other: Socket

    def __init__(self, host: Host) -> None:
        super().__init__()
        self._host = host
        self._network = host.network
        self._protocol: Any = None
        self._unsent = bytearray()
        self._unread: deque[bytes] = deque()
        self._window_left = host.network.window
        self._high = 65_536
        self._last_at = 0
        self._full = self._paused = self._due = self._closing = self._closed = False
        self.half_open = False
        """If set, nothing arrives at this socket, not even EOF or a reset."""
        host.sockets.append(self)

    @property
    def busy(self) -> bool:
        """Whether bytes sent from this socket are still in transit."""
        return self._window_left < self._network.window and not self.half_open and not self.other._closed

    def attach(self, protocol: asyncio.BaseProtocol) -> None:
        """Start delivering this socket's events to the protocol."""
        self._protocol = protocol
        protocol.connection_made(self)
        if self._closed:
            self._host.loop.call_soon(protocol.connection_lost, ConnectionResetError())
        self._read_soon()

    # --- for protocols

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send as much as the window allows, and buffer the rest."""
        if not self._closing:
            self._unsent += data
            self._flush()
            if len(self._unsent) > self._high and not self._full:
                self._network.probes.hit("tcp.buffer_full")
                self._full = True
                self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        """Return the number of buffered, unsent bytes."""
        return len(self._unsent)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Pause the protocol above `high` buffered bytes, and resume it when the buffer is empty."""
        self._high = high or 0

    def pause_reading(self) -> None:
        """Bytes stay unread, and fill the window."""
        self._paused = True

    def resume_reading(self) -> None:
        """Resume delivering received bytes."""
        self._paused = False
        self._read_soon()

    def is_closing(self) -> bool:
        """Return whether the socket is closing or closed."""
        return self._closing

    def close(self) -> None:
        """Stop reading, and close once the write buffer is empty."""
        self._closing = True
        self._flush()

    def abort(self, error: OSError | None = None) -> None:
        """Close immediately, discarding buffered bytes."""
        if not self._closed:
            self._closing = self._closed = True
            self._send(_RESET if error or any(self._unread) else _END)
            self._unsent.clear()
            self._unread.clear()
            self._host.sockets.remove(self)
            if self._protocol is not None:
                self._host.loop.call_soon(self._protocol.connection_lost, error)

    # --- transmission

    def _flush(self) -> None:
        random = self._network.random
        while self._unsent and self._window_left:
            size = min(len(self._unsent), self._window_left)
            if random.chance(1, 3):
                size = log_uniform(random, 1, size)
            self._window_left -= size
            self._send(bytes(self._unsent[:size]))
            del self._unsent[:size]
        if not self._unsent and self._closing:
            self.abort()
        elif not self._unsent and self._full:
            self._full = False
            self._protocol.resume_writing()

    def _send(self, piece: bytes | None) -> None:
        network = self._network
        held = (network.held_until.get(end._host.name, 0) for end in (self, self.other))
        leaves = max(self._host.now, network.world.now, *held)
        arrives = leaves + network.latency_ns + network.random.below(network.latency_ns)
        # Arrival times increase strictly, so jitter never reorders a connection's bytes.
        self._last_at = max(self._last_at, arrives) + 1 + len(piece or b"") * network.byte_ns
        network.world.at(self._last_at, network.random, self.other._arrive, piece)

    def _arrive(self, piece: bytes | None) -> None:
        if self.half_open:
            return
        if self._closed:
            if piece:
                self._send(_RESET)
        elif piece is None:
            if any(self._unread):
                self._network.probes.hit("tcp.unread_bytes_lost")
            self.abort(ConnectionResetError(errno.ECONNRESET, "Connection reset by peer"))
        else:
            self._unread.append(piece)
            self._read_soon()

    def _read_soon(self) -> None:
        if self._unread and self._protocol is not None and not self._due:
            self._due = True
            self._host.loop.call_soon(self._read)

    def _read(self) -> None:
        self._due = False
        if self._paused or self._closing:
            return
        data = self._unread.popleft()
        if data == _END:
            self._protocol.eof_received()
            self.close()
            return
        while self._unread and self._unread[0] and self._network.random.chance(1, 2):
            data += self._unread.popleft()
        other = self.other
        other._window_left += len(data)
        if other._unsent:
            other._host.loop.call_soon(other._flush)
        if isinstance(self._protocol, asyncio.BufferedProtocol):
            memoryview(self._protocol.get_buffer(-1))[: len(data)] = data
            self._protocol.buffer_updated(len(data))
        else:
            self._protocol.data_received(data)
        self._read_soon()
