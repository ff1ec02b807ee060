"""One end of a WebSocket, as an asyncio protocol. The `opening` module performs its HTTP handshake."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections import deque
from typing import TYPE_CHECKING, Final, cast

from participant.runtime.base.pings import Pings
from participant.runtime.network.transports.websocket.framing import (
    ABNORMAL,
    BINARY,
    CLOSE,
    CONTINUATION,
    FINAL,
    NORMAL,
    PING,
    PONG,
    ZERO_MASK,
    Closed,
    Parser,
    encode,
    read_close,
)
from protocol.limits import HTTP_HEAD_BYTES_MAX, KIB, MIB
from protocol.system.slow_links import NOTIFY_SECONDS, PIECE_BYTES_MIN

if TYPE_CHECKING:
    from collections.abc import Callable

CLOSE_SECONDS: Final = 1.0
_FRAGMENT_BYTES: Final = 2 * MIB
"""Masking this much holds the event loop for a few milliseconds."""


class _Reading(threading.local):
    """All sockets of a thread read into one buffer. Otherwise asyncio allocates this much for each read.

    Each read is parsed to its end before the next one begins, and the parser copies what it keeps.
    """

    def __init__(self) -> None:
        self.buffer = memoryview(bytearray(256 * KIB))


_reading: Final = _Reading()


class WebSocket(asyncio.BufferedProtocol):
    """One connection. One task at a time may send, and one receive. Its owner ends it with `close` or `abort`.

    Args:
        client: Whether this end has dialed.
        bytes_max: Limit of a message that arrives.
        scramble: Whether a client uses a random mask for each frame, which protects intermediate HTTP caches.
            Otherwise the mask is zero, which costs nothing at either end.
    """

    def __init__(self, *, client: bool, bytes_max: int, scramble: bool = True) -> None:
        self.stream: asyncio.Transport | None = None
        self.parser = Parser(masked=not client, bytes_max=bytes_max)
        self.headers: dict[str, str] = {}
        """The server's response headers, with lower-case names."""
        self.has_received = False
        """Set whenever anything arrives. The owner may clear it."""
        self._mask = ZERO_MASK if client else b""
        self._scramble = client and scramble
        self._clock = asyncio.get_running_loop().time
        self._buffer = _reading.buffer
        self._early: bytearray | None = bytearray()
        """What has arrived before `begin`; None afterwards."""
        self._inbox: deque[bytes] = deque()
        self._deliver: Callable[[bytes], None] = self._keep
        self._pings: Pings | None = None
        self._pending_pong: bytes | None = None
        self._next_pong_at = 0.0
        self._end: Closed | None = None
        self._reads = True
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

    def write(self, payload: bytes, first: int = FINAL | BINARY) -> None:
        """Send a message, however full the buffer is.

        Raises:
            Closed: The connection has ended.
        """
        stream = self.stream
        end = self._end
        if end is not None:
            raise Closed(end.code, end.reason)
        if stream is None or stream.is_closing():
            raise Closed(ABNORMAL, "")
        stream.write(encode(first, payload, os.urandom(4) if self._scramble else self._mask))

    async def send_bytes(self, data: bytes) -> None:
        """As `write`, but waits while the buffer is full."""
        at = 0
        opcode = BINARY
        while len(data) - at > _FRAGMENT_BYTES:
            self.write(data[at : at + _FRAGMENT_BYTES], opcode)
            at = at + _FRAGMENT_BYTES
            opcode = CONTINUATION
            await asyncio.sleep(0)
            await self._writable.wait()
        self.write(data[at:], FINAL | opcode)
        await self._writable.wait()

    def pings(self, seconds: float) -> Pings:
        """Pings for this connection. Each byte counts as an answer, since a pong may wait behind a large message."""
        self._pings = Pings(lambda: self._control(PING, b""), seconds)
        return self._pings

    async def close(self, code: int = NORMAL, reason: str = "") -> None:
        """Close gracefully, giving the other end `CLOSE_SECONDS` to read the remaining data and respond."""
        if self._early is None:
            self._send_close(code, reason)
        elif self.stream is not None:
            self.stream.close()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_SECONDS):
                    await self._lost.wait()
        finally:
            self.abort()

    def abort(self) -> None:
        """End at once."""
        self._ended(ABNORMAL, "")
        self._reads = False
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
        if self._pending_pong is not None:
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
        self._parse(data)
        if nbytes >= PIECE_BYTES_MIN and not self._mask and (now := self._clock()) >= self._next_pong_at:
            # The client's ping may wait behind this data (`protocol.system.slow_links`).
            self._next_pong_at = now + NOTIFY_SECONDS
            self._pong(self._pending_pong or b"")

    # --- inside

    def _parse(self, data: bytes | memoryview) -> None:
        if not self._reads:
            return
        try:
            for opcode, payload in self.parser.feed(data):
                if opcode == BINARY:
                    if self._end is None:
                        self._deliver(payload)
                elif opcode == PING:
                    self._pong(payload)
                elif opcode == CLOSE:
                    self._close_arrived(payload)
                    return
        except Closed as error:
            self._reads = False
            self._send_close(error.code, error.reason)

    def _close_arrived(self, payload: bytes) -> None:
        code, reason = read_close(payload)
        self._reads = False
        self._control(CLOSE, NORMAL.to_bytes(2))
        self._ended(code, reason if reason.isprintable() else repr(reason))
        if self.stream is not None:
            self.stream.close()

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

    def _pong(self, payload: bytes) -> None:
        """While the other end does not read, only its newest ping is answered. So pongs cannot pile up."""
        self._pending_pong = None if self._writable.is_set() else payload
        if self._pending_pong is None:
            self._control(PONG, payload)

    def _control(self, opcode: int, payload: bytes) -> None:
        with contextlib.suppress(Closed):  # whoever receives learns of the end
            self.write(payload, FINAL | opcode)

    def _send_close(self, code: int, reason: str) -> None:
        self._control(CLOSE, code.to_bytes(2) + reason.encode())
        self._ended(code, reason)
        self._resume_reading()

    def _ended(self, code: int, reason: str) -> None:
        if self._end is None:
            self._end = Closed(code, reason)
            self._changed.set()
            self._writable.set()
