"""Finds free ports for processes that are about to start.

They are below the range from which the system gives ports to outgoing connections (32768 and up on Linux, 49152 elsewhere).
Otherwise a client could get the port before the new process listens on it.

Until that process listens, and whenever it is started again, its port looks free to others who search. So whoever searches first claims a
block of ports: it binds the UDP port with the block's first number, and holds it until it ends.
"""

from __future__ import annotations

import secrets
import socket
from typing import Final

from protocol.errors import ConfigError

FIRST: Final = 10_240
BEHIND: Final = 32_000
BLOCK: Final = 128

_next = secrets.choice(range(FIRST, BEHIND, BLOCK))
_claimed: set[int] = set()


def free_ports(count: int) -> list[int]:
    """Free ports of the loopback interface, all different. No process that still runs has got one of them from here before.

    Raises:
        ConfigError: There are not enough free ports.
    """
    global _next
    found: list[int] = []
    for _ in range(BEHIND - FIRST):
        if len(found) == count:
            return found
        port, _next = _next, _next + 1 if _next + 1 < BEHIND else FIRST
        if _claim(port - port % BLOCK) and _is_free(port):
            found.append(port)
    raise ConfigError("ports", f"{count} free ports between {FIRST} and {BEHIND} are needed; {len(found)} were found")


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
