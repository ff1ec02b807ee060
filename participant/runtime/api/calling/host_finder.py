"""Finds the URL of an agent's host. Background tasks fetch the host list and probe hosts, as `Directory` decides.

If participants have separate keys, the list has a *ticket* per host: its URL, certificate fingerprint and access token.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
import time
from collections import Counter
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

import msgspec

from participant.machine.directory import Directory
from protocol.control.hosts import Host, Hosts, Ticket
from protocol.errors import Overloaded, Refused
from protocol.limits import PARTICIPANTS_MAX

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable, Coroutine

    import aiohttp


log = logging.getLogger("cleancut.client")

_FIRST_SECONDS: Final = 0.5
"""The longest that requests wait for the first host list, or for the first probe of a host."""
_LIST: Final = ""


@lru_cache(PARTICIPANTS_MAX)
def _pinned(certificate: str) -> aiohttp.Fingerprint:
    """Cached, because aiohttp reuses a connection only for the same fingerprint object."""
    import aiohttp

    return aiohttp.Fingerprint(bytes.fromhex(certificate))


class HostFinder:
    """Resolves agents to host URLs. Any event loop of any process may use it.

    Args:
        fetch: Returns the list, and whether it has come over plain loopback.
        probe: Gets a host's URL and one of its agents. Both functions raise `Refused` if they fail.
        advice: Appended to the warning about unreachable hosts. If empty, hosts without a port cause no warning.
    """

    def __init__(
        self,
        fetch: Callable[[], Awaitable[tuple[Hosts, bool]]],
        probe: Callable[[str, str], Awaitable[None]],
        advice: str,
    ) -> None:
        self.directory = Directory()
        self.tls: ssl.SSLContext | None = None
        """Trusts the hosts' authority, and no other."""
        self._tickets: dict[str, Ticket] | None = None
        """By URL; None: the cluster has never given one."""
        self._fetch = fetch
        self._probe = probe
        self._advice = advice
        self._authority = ""
        self._warned = self._list_failed = False
        self._lookups: dict[tuple[int, asyncio.AbstractEventLoop, str], tuple[asyncio.Task[None], float]] = {}
        """By process, loop and URL: the task, and until when requests wait for it."""

    async def url(self, agent: str) -> str:
        """Return the URL for a request to this agent, or "" to use the coordinators."""
        directory = self.directory
        host = directory.host_of(agent)
        if directory.wants_list(host, time.monotonic()):
            self._start_lookup(_LIST, lambda: self._get_list(agent))
        if url := directory.url(host):
            return url
        if directory.hosts is None and not self._list_failed:
            await self._wait(_LIST)
        host = self._probe_host_of(agent)
        if host is not None and host.url and directory.is_worth_awaiting(host):
            await self._wait(host.url)
        return directory.url(host)

    def credentials(self, url: str, token: str) -> tuple[str, ssl.SSLContext | aiohttp.Fingerprint | None]:
        """The token for a request to a host, and how its certificate is checked. `token` is the caller's own."""
        if self._tickets is None:
            return token, self.tls
        ticket = self._tickets.get(url.partition("/v1/")[0])
        return ("", None) if ticket is None else (ticket.token, _pinned(ticket.certificate))

    def _with_tickets(self, hosts: Hosts) -> Hosts:
        """Apply the tickets' URLs. A URL that two hosts claim is dropped, or one could receive the other's calls."""
        tickets = {host.participant: host.ticket for host in hosts.hosts if isinstance(host.ticket, Ticket)}
        if not tickets:
            return hosts
        claims = Counter(ticket.url for ticket in tickets.values())
        urls = {name: ticket.url for name, ticket in tickets.items() if claims[ticket.url] == 1}
        self._tickets = {url: tickets[name] for name, url in urls.items()}
        listed = (msgspec.structs.replace(host, url=urls.get(host.participant)) for host in hosts.hosts)
        return msgspec.structs.replace(hosts, hosts=tuple(listed))

    def _probe_host_of(self, agent: str) -> Host | None:
        host = self.directory.host_of(agent)
        if host is not None and host.url is None and self._advice and host.address.startswith("mqtt"):
            self._warn_once(f"{host.participant} has no port, since it is reached through a broker")
        if host is not None and host.url and self.directory.wants_probe(host, time.monotonic()):
            url = host.url
            self._start_lookup(url, lambda: self._try(host.participant, url, agent))
        return host

    def _start_lookup(self, url: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        key = os.getpid(), asyncio.get_running_loop(), url
        if key not in self._lookups:
            task = asyncio.create_task(work(), name="look for an agent's host", context=contextvars.Context())
            self._lookups[key] = task, time.monotonic() + _FIRST_SECONDS
            task.add_done_callback(lambda _: self._lookups.pop(key, None))

    async def _wait(self, url: str) -> None:
        task, until = self._lookups.get((os.getpid(), asyncio.get_running_loop(), url), (None, 0))
        if task is not None and (left := until - time.monotonic()) > 0:
            await asyncio.wait({task}, timeout=left)

    async def _get_list(self, agent: str) -> None:
        try:
            hosts, plain = await self._fetch()
        except Refused, Overloaded:
            self._list_failed = True  # the request itself says what is wrong with the coordinators
            return
        if hosts.authority and hosts.authority != self._authority:
            import ssl

            self.tls = ssl.create_default_context(cadata=hosts.authority)
            self._authority = hosts.authority
        self.directory.listed(self._with_tickets(hosts), plain=plain)
        self._probe_host_of(agent)

    async def _try(self, participant: str, url: str, agent: str) -> None:
        try:
            await self._probe(url, agent)
        except (Refused, Overloaded) as error:
            if self.directory.failed(url, time.monotonic(), probe=True):
                self._warn_once(f"{participant} is unreachable ({error})")
        else:
            self.directory.reached(url)

    def _warn_once(self, why: str) -> None:
        if not self._warned:
            self._warned = True
            log.warning(
                "%s. Requests for its agents go through the coordinators, so they take longer and wait out elections%s",
                why,
                self._advice,
            )

    async def close(self) -> None:
        """End the tasks of this event loop."""
        here = os.getpid(), asyncio.get_running_loop()
        if tasks := [task for key, (task, _) in list(self._lookups.items()) if key[:2] == here]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
