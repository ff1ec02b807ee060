"""Tells callers who hosts which agent, so that they can go straight there."""

from __future__ import annotations

import asyncio
import time
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final, cast

import msgspec

from coordinator.runtime.api.way import checked_agent
from coordinator.runtime.http.access import ROLE_KEY
from coordinator.runtime.http.errors import ApiError, json_answer, query_flag
from coordinator.runtime.http.named_tokens import GRANT_KEY
from protocol.control.hosts import Host, Hosts, hosts_of, is_plain_loopback, needs_authority
from protocol.lazy import import_quickly
from protocol.shards import Shards
from protocol.tokens import DAY_MS, Grant, token_of

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.way import Way
    from protocol.tokens import NamedRole


_TICKETS_REMEMBERED_MAX: Final = 16_384
"""Callers ask again every few seconds, and a signature for each of a thousand hosts would hold the event loop."""


class HostList:
    """The handler."""

    def __init__(self, way: Way) -> None:
        self._way = way
        self._authority = ""
        self._ticket = lru_cache(_TICKETS_REMEMBERED_MAX)(self._sign)

    def _sign(self, grant: Grant, process: str) -> str:
        """A host cannot sign."""
        return (
            token_of(self._way.cluster()[1], msgspec.structs.replace(grant, host=process)) if self._way.relays else ""
        )

    async def hosts(self, request: web.Request) -> web.Response:
        """Who hosts which agent, and where it [answers by itself](docs/reference/clients.md#straight-to-the-host).

        This needs no leader.

        Query:
            agent: Only the host of this one.
            tls: 1: name ``https`` addresses on loopback, too.

        Returns:
            `Hosts`.
        """
        agent = request.query.get("agent", "")
        asked_at = f"{request.scheme}://{request.headers.get('Host', '')}"
        plain = not query_flag(request, "tls") and is_plain_loopback(asked_at)
        cluster, keys, members = self._way.cluster()
        ticket = partial(self._ticket, _grant_of(request, cluster)) if keys.separate else None
        hosts = hosts_of(members, plain=plain, agent=agent and checked_agent(agent), ticket=ticket)
        if GRANT_KEY in request and (grant := request[GRANT_KEY]).is_bound:
            hosts = tuple(_part_for(grant, each) for each in hosts)
        if agent and not hosts:
            raise ApiError(404, "no-host", f"{agent} has no host at the moment", "send its requests to a coordinator")
        if (secure := needs_authority(hosts)) and not self._authority:
            self._authority = (await asyncio.to_thread(import_quickly, "protocol.host_certificates")).authority(keys)
        found = Hosts(cluster=cluster, hosts=hosts, authority=self._authority if secure else None)
        return json_answer(msgspec.to_builtins(found))


def _grant_of(request: web.Request, cluster: str) -> Grant:
    """What the caller's tickets grant. A named token's are revoked with it; the others last for a day or two."""
    if GRANT_KEY in request:
        return request[GRANT_KEY]
    role, today = cast("NamedRole", request[ROLE_KEY]), time.time_ns() // 1_000_000 // DAY_MS * DAY_MS
    return Grant(cluster=cluster, name=role, role=role, issued=today, ends=today + 2 * DAY_MS)


def _part_for(grant: Grant, host: Host) -> Host:
    """A host without the agents that a token is not for. Their names may be those of customers."""
    shards = host.shards & (Shards.around([grant.agent]) if grant.agent else Shards.all_of(grant.kinds))
    agents = tuple(filter(grant.covers, host.agents))
    return msgspec.structs.replace(host, agents=agents, shards=shards.naming(filter(grant.covers, shards.named)))
