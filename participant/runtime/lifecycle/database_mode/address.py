"""Finds the address at which the other workers reach this one, where the settings name none.

All workers reach the database, so the address from which this one does is in a network that they share. If the way to the database
begins on this machine, as behind a pooler or a cloud's proxy in the same pod, that says nothing. Then the way to the other workers
decides, or else the machine's default route. A server that only listens on this machine has no workers elsewhere.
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
    """The host at which a worker listens, and the one under which the others reach it."""
    bound, named = (urlsplit(f"//{each}").hostname or "" for each in (config.listen, config.advertise))
    if not bound and port is not None and not is_loopback(port.host) and not is_wildcard(port.host):
        bound = port.host
    found = bound
    if not bound or is_wildcard(bound):
        # A process with failpoints stays on loopback.
        targets = None if armed() else await in_thread(_targets, pool, cluster)
        only_four = "0.0.0.0" in {bound, port and port.host}  # noqa: S104 - it is only compared
        family = socket.AF_INET if only_four else socket.AF_UNSPEC
        found = "127.0.0.1" if targets is None else await own_address(targets, family)
    return bound or found, named if named and not is_wildcard(named) else found


def _targets(pool: Pool, cluster: Cluster) -> list[str] | None:
    """Hosts to which a route tells this worker's address; None: all workers are on this machine. Blocks."""
    servers = re.sub(r"(:[\d,]+)?/[^/]*$", "", pool.where.removeprefix("postgresql://")).split(",")
    known = _elsewhere((*servers, *(urlsplit(each).hostname or "" for each in cluster.urls)))
    if not known and not _elsewhere(pool.run("SHOW listen_addresses")[0][0].split(",")):
        return None
    return [*known, *_gateways()]


def _elsewhere(hosts: Iterable[str]) -> list[str]:
    return [each for each in map(str.strip, hosts) if each and each[0] not in "/@" and not is_loopback(each)]


def _gateways() -> list[str]:
    with suppress(OSError):
        routes = (line.split() for line in _ROUTES.read_text().splitlines()[1:])
        numbers = (int(each[2], 16) for each in routes if each[1] == "00000000")
        return [socket.inet_ntoa(each.to_bytes(4, sys.byteorder)) for each in numbers if each]
    return []
