"""Finds the address at which other workers can reach this one, if none is configured.

All workers reach the database, so the source address of that route is on a shared network. This fails if the database
is reached through loopback, as with a pooler or proxy in the same pod. Then the route to other workers is used, or else
the default route. If the database server listens only on loopback, all workers are on this machine.
"""

from __future__ import annotations

import re
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from participant.runtime.base.threads import in_thread
from participant.runtime.network.transports.own_address import is_wildcard, own_address
from protocol.system.failpoints import armed
from protocol.system.loopback import is_loopback

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.config import ParticipantConfig
    from protocol.control.embedded import ApiPort
    from protocol.postgres.cluster import Cluster
    from protocol.postgres.pool import Pool

_ROUTES: Final = Path("/proc/net/route")


async def hosts_of(config: ParticipantConfig, port: ApiPort | None, pool: Pool, cluster: Cluster) -> tuple[str, str]:
    """Return the host to bind and the host to advertise."""
    bound, advertised = (urlsplit(f"//{address}").hostname or "" for address in (config.listen, config.advertise))
    if not bound and port is not None and not is_loopback(port.host) and not is_wildcard(port.host):
        bound = port.host
    detected = bound
    if not bound or is_wildcard(bound):
        # A process with failpoints stays on loopback.
        targets = None if armed() else await in_thread(_targets, pool, cluster)
        ipv4_only = "0.0.0.0" in {bound, port and port.host}  # noqa: S104 - it is only compared
        family = socket.AF_INET if ipv4_only else socket.AF_UNSPEC
        detected = "127.0.0.1" if targets is None else await own_address(targets, family)
    return bound or detected, advertised if advertised and not is_wildcard(advertised) else detected


def _targets(pool: Pool, cluster: Cluster) -> list[str] | None:
    """Return hosts whose routes reveal this worker's address, or None if all workers are local. Blocks."""
    servers = re.sub(r"(:[\d,]+)?/[^/]*$", "", pool.where.removeprefix("postgresql://")).split(",")
    known = _elsewhere((*servers, *(urlsplit(url).hostname or "" for url in cluster.urls)))
    if not known and not _elsewhere(pool.run("SHOW listen_addresses")[0][0].split(",")):
        return None
    return [*known, *_gateways()]


def _elsewhere(hosts: Iterable[str]) -> list[str]:
    return [host for host in map(str.strip, hosts) if host and host[0] not in "/@" and not is_loopback(host)]


def _gateways() -> list[str]:
    with suppress(OSError):
        routes = (line.split() for line in _ROUTES.read_text().splitlines()[1:])
        numbers = (int(route[2], 16) for route in routes if route[1] == "00000000")
        return [socket.inet_ntoa(number.to_bytes(4, sys.byteorder)) for number in numbers if number]
    return []
