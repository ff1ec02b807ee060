"""Finds free ports for processes that are about to start.

The ports are below the ephemeral range (32768 and up on Linux, 49152 elsewhere). Otherwise an outgoing connection
could take a port before the new process listens on it.

Until that process listens, and during each restart, its port looks free to other allocators. Each allocator therefore
first claims a block of ports, by binding the block's first number as a UDP port and holding it until it exits.
"""

from __future__ import annotations

import secrets
import socket
from typing import Final

from protocol.errors import ConfigError

FIRST: Final = 10_240
END: Final = 32_000
BLOCK: Final = 128

_next = secrets.choice(range(FIRST, END, BLOCK))
_claimed: set[int] = set()


def free_ports(count: int) -> list[int]:
    """Return distinct free loopback ports, from blocks that no other running process has claimed.

    Raises:
        ConfigError: There are not enough free ports.
    """
    global _next  # noqa: PLW0603 - one counter per process
    ports: list[int] = []
    for _ in range(END - FIRST):
        if len(ports) == count:
            return ports
        port = _next
        _next = _next + 1 if _next + 1 < END else FIRST
        if _claim(port - port % BLOCK) and _is_free(port):
            ports.append(port)
    raise ConfigError("ports", f"{count} free ports between {FIRST} and {END} are needed; {len(ports)} were found")


def _claim(block: int) -> bool:
    if block not in _claimed:
        with socket.socket(type=socket.SOCK_DGRAM) as claim:
            try:
                claim.bind(("127.0.0.1", block))
            except OSError:
                return False
            claim.detach()
        _claimed.add(block)
    return True


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        # As servers do: a connection that is still closing does not block the port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
