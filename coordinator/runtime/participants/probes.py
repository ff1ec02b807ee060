"""Checks whether a participant's address accepts connections, by connecting and closing without sending data.

`coordinator.leader.probing` uses the result for failure detection. The participant sees a connection that closes before
the handshake.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import closing
from typing import Final, Literal, TypeAlias
from urllib.parse import urlsplit

ProbeResult: TypeAlias = Literal["listens", "refuses", ""]

PROBE_SECONDS: Final = 2.0
"""Time limit of a probe. It allows for one lost packet."""
HANG_UP_SECONDS: Final = 0.05
"""A proxy in front of a closed port accepts the connection, and closes it within this time."""
REQUEST_SECONDS: Final = 5.0
"""Time limit of a request. A worker that joins waits twice as long for the leader's answer."""
PROBES_MAX: Final = 64
"""Connections at the same time. All participants of a cluster may come, or lose their connection, at one moment."""


async def probe(address: str) -> ProbeResult:
    """Probe an address once.

    Args:
        address: ``ws://host:port``. A host with several addresses refuses if all of them do.

    Returns:
        "listens", "refuses", or "" if the result is inconclusive.
    """
    loop = asyncio.get_running_loop()
    refused = 0
    try:
        parts = urlsplit(address)
        if not parts.hostname or not parts.port:
            return ""
        async with asyncio.timeout(PROBE_SECONDS):
            resolved = await loop.getaddrinfo(parts.hostname, parts.port, type=socket.SOCK_STREAM)
            for family, kind, protocol, _, endpoint in resolved:
                with socket.socket(family, kind, protocol) as attempt:
                    attempt.setblocking(False)  # noqa: FBT003 (the shape of the standard library)
                    try:
                        await loop.sock_connect(attempt, endpoint)
                        if await _stays_open(attempt):
                            return "listens"
                    except ConnectionRefusedError, ConnectionResetError:
                        pass
                    refused += 1
    except OSError, ValueError, TimeoutError:
        return ""  # no such host, no way there, no answer
    return "refuses" if refused and refused == len(resolved) else ""


async def request_liveness(address: str) -> ProbeResult:
    """Send ``GET /livez``. An accepted connection alone proves little: a proxy or a firewall may accept all of them."""
    try:
        parts = urlsplit(address)
        if not parts.hostname or not parts.port:
            return ""
        async with asyncio.timeout(REQUEST_SECONDS):
            reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
            with closing(writer):
                writer.write(f"GET /livez HTTP/1.1\r\nHost: {parts.netloc}\r\nConnection: close\r\n\r\n".encode())
                status = await reader.readline()
    except OSError, ValueError:
        return ""
    return "listens" if status.startswith(b"HTTP/1.1 200") else ""


async def _stays_open(connection: socket.socket) -> bool:
    try:
        async with asyncio.timeout(HANG_UP_SECONDS):
            return bool(await asyncio.get_running_loop().sock_recv(connection, 1))
    except TimeoutError:
        return True
