"""A fast path that serves simple message POSTs at a host or on a folder's socket without aiohttp's server.

That server accounts for a quarter of a call's CPU time. The fast path runs the same middleware and handler on a minimal
request object.

A request is *plain* if it is a ``POST`` to an agent's ``messages`` in HTTP/1.1, has one ``Content-Length`` of at most
64 kB, and names no header twice and none that changes how it is sent or answered. Nothing else is interpreted or
refused here: with the first other request, the connection and all its unread bytes go to aiohttp permanently.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, Final, cast
from urllib.parse import unquote
from wsgiref.handlers import format_date_time

from multidict import CIMultiDict

from coordinator.runtime.http.errors import BODY_BYTES_MAX
from protocol.control.hosts import HTTP_IDLE_SECONDS

_HEAD: Final = re.compile(
    r"POST (/v1/agents/([\w.~%/-]+)/messages(?:\?([\w=&.]+))?) HTTP/1\.1\r\n"
    r"((?:[\w-]++: (?! )[ -~]++(?<! )\r\n){1,64}+)\r\n",
    re.ASCII,
)
_FIELD: Final = re.compile(r"([^:]+): (.+)\r\n")
_HEAD_BYTES_MAX: Final = 4096
_NOT_PLAIN: Final = frozenset({"transfer-encoding", "content-encoding", "expect", "upgrade", "proxy-connection"})
_REST_SECONDS: Final = 1.0
"""If the rest of a request takes longer, aiohttp waits for it."""
_date: Final = lru_cache(1)(format_date_time)


class _Body(bytes):
    """A fully received body, with the subset of aiohttp's ``StreamReader`` that the handler uses."""

    __slots__ = ()
    total_bytes = property(bytes.__len__)
    read_nowait = bytes.__bytes__

    def is_eof(self) -> bool:
        return True


class _Request(dict[object, object]):
    """The subset of aiohttp's ``Request`` that the middleware, the log and the route use."""

    __slots__ = ("content", "get_extra_info", "headers", "match_info", "path", "query", "raw_path", "transport")
    method = "POST"
    writer = SimpleNamespace(output_size=0)

    def __init__(self, head: re.Match[str], headers: CIMultiDict[str], body: bytes, on: asyncio.Transport) -> None:
        self.raw_path = head[1]
        self.headers = headers
        self.content = _Body(body)
        self.match_info = {"agent": (agent := unquote(head[2], errors="strict"))}
        self.path = f"/v1/agents/{agent}/messages"
        self.query = _query(head[3] or "")
        self.transport = on
        self.get_extra_info = on.get_extra_info

    @property
    def secure(self) -> bool:
        return self.get_extra_info("sslcontext") is not None

    @property
    def remote(self) -> str:
        return str((self.get_extra_info("peername") or ("",))[0])

    @property
    def rel_url(self) -> SimpleNamespace:
        return SimpleNamespace(raw_path=self.raw_path.partition("?")[0])


@lru_cache(64)
def _query(text: str) -> dict[str, str]:
    """Parse a query string. For a repeated name, the first value wins."""
    return dict(pair.partition("=")[::2] for pair in reversed(text.split("&")) if pair)


def _parse_plain(data: bytes, transport: asyncio.Transport) -> tuple[_Request, int] | None:
    """Return the first request and its length, or None if incomplete. Raises `ValueError` if it is not plain."""
    if (head := _HEAD.match(data[:_HEAD_BYTES_MAX].decode("latin-1"))) is None:
        raise ValueError
    headers = CIMultiDict(_FIELD.findall(head[4]))
    names = set(map(str.lower, headers))
    length = headers.get("Content-Length", "")
    if len(names) < len(headers) or "host" not in names or not names.isdisjoint(_NOT_PLAIN):
        raise ValueError
    if headers.get("Connection", "keep-alive").lower() != "keep-alive" or "event-stream" in headers.get("Accept", ""):
        raise ValueError
    if not length.isdigit() or len(length) > 5 or int(length) > BODY_BYTES_MAX:
        raise ValueError
    end = head.end() + int(length)
    return (_Request(head, headers, data[head.end() : end], transport), end) if end <= len(data) else None


def in_middlewares(
    handler: Callable[[Any], Awaitable[Any]], middlewares: Sequence[Any]
) -> Callable[[Any], Awaitable[Any]]:
    """Wrap a route as aiohttp does, with the first middleware outermost."""
    for middleware in reversed(middlewares):
        handler = partial(middleware, handler=handler)
    return handler


class PlainPosts(asyncio.Protocol):
    """Serves one connection on the fast path.

    Args:
        handler: The route, wrapped in all its middleware.
        headers: Added to every response.
        other: Creates aiohttp's protocol, for the fallback.
        connections: The set of fast-path connections, in which this one registers itself.
    """

    def __init__(
        self,
        handler: Callable[[Any], Awaitable[Any]],
        headers: dict[str, str],
        other: Callable[[], asyncio.Protocol],
        connections: set[PlainPosts],
    ) -> None:
        self._handler = handler
        self._create_fallback = other
        self._connections = connections
        self._headers = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        self._loop = asyncio.get_running_loop()
        self._data = b""
        self._writing_paused = False
        """The client is behind with reading, and gets no further answer until it has caught up."""
        self._idle_since = self._loop.time()
        self._incomplete_timer: asyncio.TimerHandle | None = None
        self.task: asyncio.Task[None] | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self._connections.add(self)
        self._idle_timer = self._loop.call_later(HTTP_IDLE_SECONDS, self._close_if_idle)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timers. A running request continues, as it does in aiohttp."""
        self._idle_timer.cancel()
        if self._incomplete_timer is not None:
            self._incomplete_timer.cancel()
        if self.task is None:
            self._connections.discard(self)
        else:
            self.task.add_done_callback(lambda _: self._connections.discard(self))

    def data_received(self, data: bytes) -> None:
        self._data += data
        if self.task is not None or self._writing_paused:
            self.transport.pause_reading()
            return
        try:
            parsed = _parse_plain(self._data, self.transport)
        except ValueError:
            self._fall_back()
            return
        if parsed is None:
            self._incomplete_timer = self._incomplete_timer or self._loop.call_later(_REST_SECONDS, self._fall_back)
            return
        if self._incomplete_timer is not None:
            self._incomplete_timer.cancel()
            self._incomplete_timer = None
        request, length = parsed
        self._data = self._data[length:]
        self.task = asyncio.Task(self._answer(request), loop=self._loop)

    def pause_writing(self) -> None:
        self._writing_paused = True

    def resume_writing(self) -> None:
        self._writing_paused = False
        self._resume()

    def _fall_back(self) -> None:
        self.connection_lost(None)
        other = self._create_fallback()
        self.transport.set_protocol(other)
        other.connection_made(self.transport)
        other.data_received(self._data)

    async def _answer(self, request: _Request) -> None:
        try:
            response = await self._handler(request)
            body = response.body
            fields = list(map(": ".join, response.headers.items()))
            assert "".join(fields).isprintable(), "no header has a line break"
            fields += (f"Content-Length: {len(body)}", f"Date: {_date(int(time.time()))}", self._headers)
            head = "\r\n".join([f"HTTP/1.1 {response.status} {response.reason}", *fields])
            if not self.transport.is_closing():
                self.transport.write(f"{head}\r\n".encode() + body)
        except BaseException:
            self.transport.abort()
            raise
        self.task = None
        self._resume()

    def _resume(self) -> None:
        self._idle_since = self._loop.time()
        if self._data and not self.transport.is_closing():
            self.transport.resume_reading()
            self.data_received(b"")

    def _close_if_idle(self) -> None:
        left = HTTP_IDLE_SECONDS if self.task else self._idle_since + HTTP_IDLE_SECONDS - self._loop.time()
        if left > 0:
            self._idle_timer = self._loop.call_later(left, self._close_if_idle)
        else:
            self.transport.close()


async def finish_requests(connections: set[PlainPosts], seconds: float) -> None:
    """For a shutdown: close the idle connections, and cancel the requests that have not ended after `seconds`."""
    for connection in connections:
        if connection.task is None:
            connection.transport.close()
    if tasks := {connection.task for connection in connections if connection.task is not None}:
        await asyncio.wait(tasks, timeout=seconds)
    for connection in connections:
        if connection.task is not None:
            connection.task.cancel()
