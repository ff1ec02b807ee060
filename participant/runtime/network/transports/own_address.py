"""Finds an address of this machine that other participants can reach, where the settings name none.

Every participant can reach the coordinators, so the local address on the route to them is in a shared network.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
from collections.abc import Sequence
from typing import Final

from participant.runtime.base.threads import in_thread
from protocol.system.loopback import is_loopback

log = logging.getLogger("cleancut.participant.websocket")

LOOKUP_SECONDS: Final = 2.0
"""Timeout per DNS lookup. A participant must be able to start while DNS is unavailable."""


def is_wildcard(host: str) -> bool:
    """Whether this means all addresses of a machine, as ``0.0.0.0`` and ``::`` do. Nobody else can connect to it."""
    try:
        return ipaddress.ip_address(host).is_unspecified
    except ValueError:
        return host == "0"


async def own_address(coordinators: Sequence[str], family: int = socket.AF_UNSPEC) -> str:
    """Return the source address of the route to the first remote coordinator.

    Falls back to the address of this machine's host name, and then to loopback.

    Args:
        coordinators: Their hosts. In a container their names may not exist yet.
        family: The address family to use.
    """
    unknown = []
    for host in (*coordinators, socket.gethostname()):
        try:
            async with asyncio.timeout(LOOKUP_SECONDS):
                source = await in_thread(_source_towards, host, family)
        except OSError, UnicodeError:
            unknown.append(host)
            continue
        if not is_loopback(source):
            return source
    if lacking := [host for host in unknown if host in coordinators and not is_loopback(host)]:
        log.warning(
            "no route to %s, so only participants on this machine can reach this one; "
            "if there are others, set listen= to an address of this machine",
            ", ".join(lacking),
        )
    return "::1" if family == socket.AF_INET6 else "127.0.0.1"


def _source_towards(host: str, family: int) -> str:
    """Connecting a UDP socket sends nothing: the kernel only chooses the route. Blocks."""
    problem = OSError(f"{host} has no address")
    for address_family, kind, _, _, address in socket.getaddrinfo(host, 9, family, socket.SOCK_DGRAM):
        try:
            with socket.socket(address_family, kind) as route:
                route.connect(address)
                return str(route.getsockname()[0])
        except OSError as error:
            problem = error
    raise problem
