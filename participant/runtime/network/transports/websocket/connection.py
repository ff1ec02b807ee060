"""One end of a WebSocket, as an asyncio protocol. The `opening` module performs its HTTP handshake."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable
from typing import Final, cast

from websockets.frames import Frame, Opcode
from websockets.protocol import Protocol, Side, State

from participant.runtime.base.pings import Pings
from participant.runtime.network.transports.websocket.closing import ABNORMAL, NORMAL, UNSUPPORTED_DATA, Closed
from protocol.limits import HTTP_HEAD_BYTES_MAX, KIB, MIB
from protocol.system.slow_links import NOTIFY_SECONDS, PIECE_BYTES_MIN

CLOSE_SECONDS: Final = 1.0
_FRAGMENT_BYTES: Final = 2 * MIB
"""Copying and masking this much holds the event loop for a millisecond or two."""
_library_log: Final = logging.getLogger("cleancut.websocket")
_library_log.setLevel(logging.WARNING)  # at DEBUG the library logs the content of each frame


class _Reading(threading.local):
    """All sockets of a thread read into one buffer. Otherwise asyncio allocates this much for each read.

    What was read is copied before the next read begins.
    """

    def __init__(self) -> None:
        self.buffer = memoryview(bytearray(256 * KIB))


_reading: Final = _Reading()


class WebSocket(asyncio.BufferedProtocol):
    """One connection. One task at a time may send, and one receive. Its owner ends it with `close` or `abort`.

    Args:
        client: Whether this end has dialed.
        bytes_max: Limit of a message that arrives.
    """

    def __init__(self, *, client: bool, bytes_max: int) -> None:
        self.stream: asyncio.Transport | None = None
        self.headers: dict[str, str] = {}
        """The server's response headers, with lower-case names."""
        self.has_received = False
        """Set whenever anything arrives. The owner may clear it."""
        self._client = client
        self._protocol = Protocol(Side.CLIENT if client else Side.SERVER, max_size=bytes_max, logger=_library_log)
        self._fragments: list[bytes] = []
        self._clock = asyncio.get_running_loop().time
        self._buffer = _reading.buffer
        self._early: bytearray | None = bytearray()
        """What has arrived before `begin`; None afterwards."""
        self._inbox: deque[bytes] = deque()
        self._deliver: Callable[[bytes], None] = self._keep
        self._pings: Pings | None = None
        self._pending_pong = b""
        """The frame that waits for room in the send buffer, if any."""
        self._next_pong_at = 0.0
        self._end: Closed | None = None
        self._changed = asyncio.Event()
        self._lost = asyncio.Event()
        self._writable = asyncio.Event()
        self._writable.set()

    # --- for `opening`

    async def http_head(self) -> str:
        """Wait for the head of the other end's HTTP request or response."""
        early = self._early
        assert early is not None, "the head comes first"
        while (end := early.find(b"\r\n\r\n", 0, HTTP_HEAD_BYTES_MAX)) < 0:
            if len(early) >= HTTP_HEAD_BYTES_MAX or (early and not early[:1].isalpha()):
                raise ConnectionError("the other end does not speak HTTP, or its headers are too long")
            if self._end is not None:
                raise ConnectionResetError("disconnected without an answer")
            await self._wait()
        head = early[:end].decode("latin-1")
        del early[: end + 4]
        return head

    def write_http(self, *lines: str) -> None:
        """Send the head of a request or response."""
        if self._end is None and self.stream is not None:
            self.stream.write("\r\n".join([*lines, "", ""]).encode())

    def begin(self) -> None:
        """Switch from HTTP to WebSocket framing."""
        early = self._early
        self._early = None
        self._parse(bytes(early or b""))

    # --- for the owner

    def allow(self, bytes_max: int) -> None:
        """Change the limit of a message that arrives."""
        self._protocol.max_message_size = bytes_max

    async def receive_bytes(self) -> bytes:
        """The next message.

        Raises:
            Closed: The connection has ended, and all its messages are taken.
        """
        while not self._inbox:
            if self._end is not None:
                raise Closed(self._end.code, self._end.reason)
            await self._wait()
        return self._inbox.popleft()

    async def deliver_to(self, receiver: Callable[[bytes], None]) -> Closed:
        """Call `receiver` with each message as it is read, without waking a task. Returns how the connection ended."""
        while self._inbox:
            receiver(self._inbox.popleft())
        self._deliver = receiver
        try:
            while self._end is None:
                await self._wait()
            return self._end
        finally:
            self._deliver = self._keep

    def write(self, payload: bytes, *, first: bool = True, last: bool = True) -> None:
        """Send a message, or a fragment of one, however full the buffer is.

        Raises:
            Closed: The connection has ended.
        """
        stream = self.stream
        protocol = self._protocol
        end = self._end
        if end is not None:
            raise Closed(end.code, end.reason)
        if stream is None or stream.is_closing() or protocol.state is not State.OPEN:
            raise Closed(ABNORMAL, "")
        if first:
            protocol.send_binary(payload, last)
        else:
            protocol.send_continuation(payload, last)
        stream.write(*protocol.data_to_send())

    async def send_bytes(self, data: bytes) -> None:
        """As `write`, but waits while the buffer is full."""
        at = 0
        while len(data) - at > _FRAGMENT_BYTES:
            self.write(data[at : at + _FRAGMENT_BYTES], first=not at, last=False)
            at = at + _FRAGMENT_BYTES
            try:
                await asyncio.sleep(0)
                await self._writable.wait()
            except asyncio.CancelledError:
                self.abort()  # no other message can follow half of one
                raise
        self.write(data[at:], first=not at)
        await self._writable.wait()

    def pings(self, seconds: float) -> Pings:
        """Pings for this connection. Each byte counts as an answer, since a pong may wait behind a large message."""
        self._pings = Pings(self._ping, seconds)
        return self._pings

    async def close(self, code: int = NORMAL, reason: str = "") -> None:
        """Close gracefully, giving the other end `CLOSE_SECONDS` to read the remaining data and respond."""
        if self._early is not None and self.stream is not None:
            self.stream.close()
        elif self._end is None:
            self._protocol.send_close(code, reason)
            self._send(self._protocol.data_to_send())
            self._ended(code, reason)
        self._resume_reading()  # for the other end's answer
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self._lost.wait()
        finally:
            self.abort()

    def abort(self) -> None:
        """End at once."""
        self._ended(ABNORMAL, "")
        if self.stream is not None and not self._lost.is_set():
            self.stream.abort()

    # --- for asyncio

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.stream = cast("asyncio.Transport", transport)
        if self._end is not None:
            self.stream.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        self._ended(ABNORMAL, str(exc or ""))
        self._lost.set()

    def eof_received(self) -> None:
        """The end must not wait for `connection_lost`, which comes only when the send buffer is empty."""
        self._ended(ABNORMAL, "")

    def pause_writing(self) -> None:
        if self._end is None:
            self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()
        if self._pending_pong:
            self._pong(self._pending_pong)

    def get_buffer(self, _hint: int, /) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        data = self._buffer[:nbytes]
        self.has_received = True
        if self._pings is not None:
            self._pings.received = True
        if (self._inbox or self._early) and self._end is None and self.stream is not None:
            self.stream.pause_reading()  # until the owner has taken what came before
        if self._early is not None:
            self._early += data
            self._changed.set()
            return
        self._parse(bytes(data))
        if nbytes >= PIECE_BYTES_MIN and not self._client and (now := self._clock()) >= self._next_pong_at:
            # The client's ping may wait behind this data (`protocol.system.slow_links`).
            self._next_pong_at = now + NOTIFY_SECONDS
            if self._end is None and not self._pending_pong:
                self._protocol.send_pong(b"")
                self._pong(*self._protocol.data_to_send())

    # --- inside

    def _parse(self, data: bytes) -> None:
        protocol = self._protocol
        protocol.receive_data(data)
        answers = protocol.data_to_send()  # a pong for each ping, and then perhaps a close frame
        pings = 0
        for frame in cast("list[Frame]", protocol.events_received()):
            if self._end is not None:
                break
            if frame.opcode is Opcode.BINARY or frame.opcode is Opcode.CONT:
                self._fragments.append(bytes(frame.data))
                if frame.fin:
                    message = b"".join(self._fragments)
                    self._fragments.clear()
                    self._deliver(message)
            elif frame.opcode is Opcode.PING:
                self._pong(answers[pings])
                pings += 1
            elif frame.opcode is Opcode.TEXT:
                protocol.fail(UNSUPPORTED_DATA, "a text message")
                break
        if (close := protocol.close_rcvd or protocol.close_sent) is not None:
            self._send([*answers[pings:], *protocol.data_to_send()])
            self._ended(int(close.code), close.reason if close.reason.isprintable() else repr(close.reason))
            if protocol.close_rcvd is not None and self.stream is not None:
                self.stream.close()

    def _pong(self, frame: bytes) -> None:
        """While the other end does not read, only its newest ping is answered. So pongs cannot pile up."""
        self._pending_pong = b"" if self._writable.is_set() else frame
        if not self._pending_pong:
            self._send([frame])

    def _ping(self) -> None:
        if self._end is None:
            self._protocol.send_ping(b"")
            self._send(self._protocol.data_to_send())

    def _send(self, frames: list[bytes]) -> None:
        """Send control frames, unless the connection has ended. Whoever receives learns of that."""
        if self._end is None and self.stream is not None and not self.stream.is_closing():
            self.stream.write(b"".join(frames))

    def _keep(self, message: bytes) -> None:
        self._inbox.append(message)
        self._changed.set()

    async def _wait(self) -> None:
        self._changed.clear()
        self._resume_reading()
        await self._changed.wait()

    def _resume_reading(self) -> None:
        if self.stream is not None and not self.stream.is_closing():
            self.stream.resume_reading()

    def _ended(self, code: int, reason: str) -> None:
        if self._end is None:
            self._end = Closed(code, reason)
            self._changed.set()
            self._writable.set()
