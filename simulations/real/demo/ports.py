"""Finds free ports for processes that are about to start.

They are below the range from which the system gives ports to outgoing connections (32768 and up on Linux, 49152 elsewhere).
Otherwise a client could get the port before the new process listens on it. The search begins at a random port and continues from
there, so that two test runs, or two clusters of one run, do not get the same ports.
"""

from __future__ import annotations

import secrets
import socket
from typing import Final

from protocol.errors import ConfigError

FIRST: Final = 10_240
BEHIND: Final = 32_000

_next = FIRST + secrets.randbelow(BEHIND - FIRST)


def free_ports(count: int) -> list[int]:
    """Free ports of the loopback interface, all different. This process has returned none of them before.

    Raises:
        ConfigError: There are not enough free ports.
    """
    global _next
    found: list[int] = []
    for _ in range(BEHIND - FIRST):
        if len(found) == count:
            return found
        port, _next = _next, _next + 1 if _next + 1 < BEHIND else FIRST
        with socket.socket() as probe:
            # As servers do: a connection that is still closing does not block the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        found.append(port)
    raise ConfigError("ports", f"{count} free ports between {FIRST} and {BEHIND} are needed; {len(found)} were found")
