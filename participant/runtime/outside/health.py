"""Answers the probes of a supervisor on the participant's port: ``/livez`` and ``/healthz``.

They come every few seconds, without a token and without TLS, and tell nothing about the cluster. So they are answered here,
and a participant that no client calls never loads a web server.
"""

from __future__ import annotations

import asyncio
import json
import socket
from typing import TYPE_CHECKING, Final

from participant.runtime.transports.shared_port import PROBE

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

_SECONDS_MAX: Final = 5.0
_HEAD_BYTES_MAX: Final = 8_192


async def answer_probe(connected: socket.socket, unready: Callable[[], Awaitable[list[str]]]) -> bool:
    """Answer and close the connection if its request is a probe. Otherwise leave it unread, and return False.

    Args:
        connected: Its first bytes have arrived.
        unready: Says why the participant cannot work.

    Raises:
        OSError: The other end has gone, or is too slow.
    """
    asked = PROBE.match(connected.recv(16, socket.MSG_PEEK))
    if asked is None:
        return False
    loop, head = asyncio.get_running_loop(), b""
    with connected:
        async with asyncio.timeout(_SECONDS_MAX):
            # Closing a socket with unread bytes resets it, and the answer may be lost.
            while b"\n\r\n" not in head and b"\n\n" not in head:
                head += (piece := await loop.sock_recv(connected, _HEAD_BYTES_MAX))
                if not piece or len(head) > _HEAD_BYTES_MAX:
                    return True
            alive = asked[2] == b"livez"
            reasons = [] if alive else await unready()
            body = json.dumps({"alive": True} if alive else {"ready": not reasons, "reasons": reasons})
            answer = (
                f"HTTP/1.1 {'503 Service Unavailable' if reasons else '200 OK'}\r\nContent-Type: application/json\r\n"
                f"Content-Length: {len(body)}\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n"
            )
            await loop.sock_sendall(connected, (answer + (body if asked[1] == b"GET" else "")).encode())
    return True
