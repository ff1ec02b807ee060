"""What a caller knows of the agents' hosts: who has which agent, who is reached, and when to look again. Pure.

A request goes straight to a host only after that has answered a probe. Until then, and after any failure, it goes to the
coordinators. So a firewall that drops packets costs no request a timeout, and an old list costs only a refusal.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

import msgspec

from protocol.control.hosts import is_plain_loopback

if TYPE_CHECKING:
    from protocol.control.hosts import Host, Hosts

LIST_SECONDS: Final = 10.0
"""A list that is in use is fetched again after so long. That ends the use of a host that the coordinators have given up."""
AGAIN_SECONDS: Final = 0.25
"""The same for a list that has shown to be wrong or incomplete; and the first pause between two probes of a host."""
PROBE_PAUSE_SECONDS_MAX: Final = 30.0


class _Contact(msgspec.Struct):
    reached: bool = False
    was_reached: bool = False
    failures: int = 0
    probe_at: float = -inf


class Directory:
    """See the module. Times are seconds on one monotonic clock."""

    def __init__(self) -> None:
        self.hosts: Hosts | None = None
        """The newest list."""
        self._asked_at = -inf
        self._doubted = False
        self._by_name: dict[str, Host] = {}
        self._by_shard: list[Host] = []
        self._contacts: dict[str, _Contact] = {}
        """By URL."""

    def host_of(self, agent: str) -> Host | None:
        """As the list says."""
        return self._by_name.get(agent) or next((each for each in self._by_shard if agent in each.shards), None)

    def url(self, host: Host | None) -> str:
        """Where a request for an agent of this host goes; "": to the coordinators."""
        contact = self._contact(host)
        return host.url or "" if host is not None and contact is not None and contact.reached else ""

    def _contact(self, host: Host | None) -> _Contact | None:
        return None if host is None else self._contacts.get(host.url or "")

    def wants_list(self, host: Host | None, now: float) -> bool:
        """Whether to fetch the list now, for a request to this host. If so, that counts as begun."""
        if now - self._asked_at < (AGAIN_SECONDS if host is None or self._doubted else LIST_SECONDS):
            return False
        self._asked_at, self._doubted = now, False
        return True

    def listed(self, hosts: Hosts, *, plain: bool) -> None:
        """A list has come. Unless it was asked for over `plain` loopback, no address without TLS is ever used."""
        urls = (each.url for each in hosts.hosts if each.url)
        usable = (url for url in urls if url.startswith("https://") or (plain and is_plain_loopback(url)))
        self._contacts = {url: self._contacts.get(url) or _Contact() for url in usable}
        self._by_name = {agent: each for each in hosts.hosts for agent in each.agents}
        self._by_shard = [each for each in hosts.hosts if each.shards]
        self.hosts = hosts

    def wants_probe(self, host: Host | None, now: float) -> bool:
        """Whether to probe this host now. If so, that counts as begun."""
        contact = self._contact(host)
        if contact is None or contact.reached or now < contact.probe_at:
            return False
        contact.probe_at = now + AGAIN_SECONDS
        return True

    def is_promising(self, host: Host | None) -> bool:
        """Whether a moment's wait for this host's probe is worth it: it is the first, and not all others have failed."""
        contact = self._contact(host)
        if contact is None or contact.failures:
            return False
        contacts = self._contacts.values()
        return any(each.was_reached for each in contacts) or not any(each.failures for each in contacts)

    def reached(self, url: str) -> None:
        """It has answered a probe."""
        if url in self._contacts:
            self._contacts[url] = _Contact(reached=True, was_reached=True)

    def failed(self, url: str, now: float, *, probe: bool) -> bool:
        """A probe or a request has failed. Returns whether this host has never been reached, so that people should know."""
        if (contact := self._contacts.get(url)) is None:
            return False
        if probe or contact.reached:  # hundreds of requests may fail together
            contact.probe_at = now + min(AGAIN_SECONDS * 2 ** min(contact.failures, 10), PROBE_PAUSE_SECONDS_MAX)
            contact.failures += 1
        contact.reached, self._doubted = False, True
        return not contact.was_reached

    def misdirected(self) -> None:
        """A host has said that it does not have an agent."""
        self._doubted = True
