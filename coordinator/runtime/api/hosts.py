"""Lists which participant hosts which agent, so that clients can bypass the coordinators.

If participants have separate keys, each entry includes a ticket: an access token that only that host accepts.
"""

from __future__ import annotations

import asyncio
import time
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Final, cast

import msgspec

from coordinator.runtime.api.routing import AgentRouter, checked_agent
from coordinator.runtime.http.access import ROLE_KEY
from coordinator.runtime.http.errors import ApiError, json_answer, query_flag
from coordinator.runtime.http.named_tokens import GRANT_KEY
from protocol.control.hosts import Host, Hosts, hosts_of, is_plain_loopback, needs_authority
from protocol.lazy import import_quickly
from protocol.shards import Shards
from protocol.tokens import DAY_MS, Grant, NamedRole, token_of

if TYPE_CHECKING:
    from aiohttp import web


_TICKETS_REMEMBERED_MAX: Final = 16_384
"""Tickets are cached: clients poll every few seconds, and signing for a thousand hosts would block the event loop."""


class HostList:
    """Handler for ``GET /v1/hosts``."""

    def __init__(self, router: AgentRouter) -> None:
        self._router = router
        self._authority = ""
        self._ticket = lru_cache(_TICKETS_REMEMBERED_MAX)(self._sign)

    def _sign(self, grant: Grant, process: str) -> str:
        """Sign a ticket for one host process. Returns "" on a host, since only coordinators can sign."""
        return (
            token_of(self._router.cluster()[1], msgspec.structs.replace(grant, host=process))
            if self._router.relays
            else ""
        )

    async def hosts(self, request: web.Request) -> web.Response:
        """List the agents' hosts, for [direct requests](docs/reference/clients.md#straight-to-the-host).

        This needs no leader.

        Query:
            agent: Only the host of this agent.
            tls: 1: return ``https`` addresses even on loopback.

        Returns:
            `Hosts`.
        """
        agent = request.query.get("agent", "")
        asked_at = f"{request.scheme}://{request.headers.get('Host', '')}"
        plain = not query_flag(request, "tls") and is_plain_loopback(asked_at)
        cluster, keys, members = self._router.cluster()
        ticket = partial(self._ticket, _grant_of(request, cluster)) if keys.separate else None
        hosts = hosts_of(members, plain=plain, agent=agent and checked_agent(agent), ticket=ticket)
        if GRANT_KEY in request and (grant := request[GRANT_KEY]).is_bound:
            hosts = tuple(_part_for(grant, host) for host in hosts)
        if agent and not hosts:
            raise ApiError(404, "no-host", f"{agent} has no host at the moment", "send its requests to a coordinator")
        if (secure := needs_authority(hosts)) and not self._authority:
            self._authority = (await asyncio.to_thread(import_quickly, "protocol.host_certificates")).authority(keys)
        listing = Hosts(cluster=cluster, hosts=hosts, authority=self._authority if secure else None)
        return json_answer(msgspec.to_builtins(listing))


def _grant_of(request: web.Request, cluster: str) -> Grant:
    """Return the rights for the caller's tickets: those of its named token, or else its role for one to two days."""
    if GRANT_KEY in request:
        return request[GRANT_KEY]
    role = cast("NamedRole", request[ROLE_KEY])
    today = time.time_ns() // 1_000_000 // DAY_MS * DAY_MS
    return Grant(cluster=cluster, name=role, role=role, issued=today, ends=today + 2 * DAY_MS)


def _part_for(grant: Grant, host: Host) -> Host:
    """Hide the agents outside the token's scope, since their names may identify customers."""
    shards = host.shards & (Shards.around([grant.agent]) if grant.agent else Shards.all_of(grant.kinds))
    agents = tuple(filter(grant.covers, host.agents))
    return msgspec.structs.replace(host, agents=agents, shards=shards.naming(filter(grant.covers, shards.named)))
