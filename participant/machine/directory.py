"""A client's cache of which host runs each agent, and which hosts are directly reachable. No I/O.

A request goes directly to a host only after the host has answered a probe. Until then, and after any failure, it goes
through the coordinators. A firewall that drops packets therefore causes no request timeouts, and a stale host list
costs only a rejected request.
"""

from __future__ import annotations

from math import inf
from typing import Final

import msgspec

from protocol.control.hosts import Host, Hosts, is_plain_loopback

LIST_SECONDS: Final = 10.0
"""Refresh interval of the host list. It bounds how long a host is used after the coordinators declare it lost."""
RETRY_SECONDS: Final = 0.25
"""Refresh interval of a list known to be stale or incomplete, and the initial backoff between probes."""
PROBE_PAUSE_SECONDS_MAX: Final = 30.0


class _Contact(msgspec.Struct):
    reached: bool = False
    was_reached: bool = False
    failures: int = 0
    probe_at: float = -inf


class Directory:
    """Routes requests and schedules refreshes and probes. Times are seconds on one monotonic clock."""

    def __init__(self) -> None:
        self.hosts: Hosts | None = None
        """The newest list."""
        self._asked_at = -inf
        self._stale = False
        self._by_name: dict[str, Host] = {}
        self._by_shard: list[Host] = []
        self._contacts: dict[str, _Contact] = {}
        """By URL."""

    def host_of(self, agent: str) -> Host | None:
        """Return the agent's host according to the cached list."""
        return self._by_name.get(agent) or next((host for host in self._by_shard if agent in host.shards), None)

    def url(self, host: Host | None) -> str:
        """Return the host's URL if it is reachable, or "" to route through the coordinators."""
        contact = self._contact(host)
        if host is None or contact is None or not contact.reached:
            return ""
        return host.url or ""

    def _contact(self, host: Host | None) -> _Contact | None:
        return None if host is None else self._contacts.get(host.url or "")

    def wants_list(self, host: Host | None, now: float) -> bool:
        """Whether to refresh the list for a request to this host. If True, the refresh is recorded as started."""
        if now - self._asked_at < (RETRY_SECONDS if host is None or self._stale else LIST_SECONDS):
            return False
        self._asked_at = now
        self._stale = False
        return True

    def listed(self, hosts: Hosts, *, plain: bool) -> None:
        """Store a new list. Non-TLS addresses are used only if it was fetched over `plain` loopback."""
        urls = (host.url for host in hosts.hosts if host.url)
        usable = (url for url in urls if url.startswith("https://") or (plain and is_plain_loopback(url)))
        self._contacts = {url: self._contacts.get(url) or _Contact() for url in usable}
        self._by_name = {agent: host for host in hosts.hosts for agent in host.agents}
        self._by_shard = [host for host in hosts.hosts if host.shards]
        self.hosts = hosts

    def wants_probe(self, host: Host | None, now: float) -> bool:
        """Whether to probe this host now. If True, the probe is recorded as started."""
        contact = self._contact(host)
        if contact is None or contact.reached or now < contact.probe_at:
            return False
        contact.probe_at = now + RETRY_SECONDS
        return True

    def is_worth_awaiting(self, host: Host | None) -> bool:
        """Whether to wait briefly for this host's probe: it has not failed yet, and not all other probes have."""
        contact = self._contact(host)
        if contact is None or contact.failures:
            return False
        contacts = self._contacts.values()
        return any(other.was_reached for other in contacts) or not any(other.failures for other in contacts)

    def reached(self, url: str) -> None:
        """Record a successful probe."""
        if url in self._contacts:
            self._contacts[url] = _Contact(reached=True, was_reached=True)

    def failed(self, url: str, now: float, *, probe: bool) -> bool:
        """Record a failed probe or request. Return True if the host was never reached, which deserves a warning."""
        if (contact := self._contacts.get(url)) is None:
            return False
        if probe or contact.reached:  # hundreds of requests may fail together
            contact.probe_at = now + min(RETRY_SECONDS * 2 ** min(contact.failures, 10), PROBE_PAUSE_SECONDS_MAX)
            contact.failures += 1
        contact.reached = False
        self._stale = True
        return not contact.was_reached

    def misdirected(self) -> None:
        """Mark the list as stale, because a host rejected a request for an agent that it does not run."""
        self._stale = True
