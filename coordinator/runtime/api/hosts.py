"""Tells callers who hosts which agent, so that they can go straight there."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import msgspec

from coordinator.runtime.api.way import checked_agent
from coordinator.runtime.http.errors import ApiError, json_answer, query_flag
from protocol.control.hosts import Hosts, hosts_of, is_plain_loopback, needs_authority
from protocol.lazy import import_quickly

if TYPE_CHECKING:
    from aiohttp import web

    from coordinator.runtime.api.way import Way


class HostList:
    """The handler."""

    def __init__(self, way: Way) -> None:
        self._way = way
        self._authority = ""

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
        hosts = hosts_of(members, plain=plain, agent=agent and checked_agent(agent))
        if agent and not hosts:
            raise ApiError(404, "no-host", f"{agent} has no host at the moment", "send its requests to a coordinator")
        if (secure := needs_authority(hosts)) and not self._authority:
            self._authority = (await asyncio.to_thread(import_quickly, "protocol.host_certificates")).authority(keys)
        found = Hosts(cluster=cluster, hosts=hosts, authority=self._authority if secure else None)
        return json_answer(msgspec.to_builtins(found))
