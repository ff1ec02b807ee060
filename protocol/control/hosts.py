"""Routing information for clients that connect directly to an agent's host, and the host API's interfaces. No I/O.

A host answers requests for its own agents on the port where its peers connect. It speaks plain HTTP only on loopback,
and TLS everywhere (`protocol.host_certificates`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import urlsplit

import msgspec

from protocol.channels.addresses import certificate_of, process_of, without_key
from protocol.shards import NO_SHARDS, Shards
from protocol.system.loopback import is_loopback

if TYPE_CHECKING:
    import socket  # noqa: TID251 - only its name
    from collections.abc import Callable, Iterable, Mapping, Sequence

    from protocol.audit import AuditEntry
    from protocol.control.messages import Ingest, Ingested
    from protocol.control.operator_requests import Listener, ReadReply
    from protocol.keys import ClusterKeys
    from protocol.measures import Measures
    from protocol.members import Member

WORKERS_HEADER: Final = "Cleancut-Workers"
"""Response header set by a coordinator that runs in a database-mode worker."""
HOST_HEADER: Final = "Cleancut-Host"
"""On every answer of a host: its id."""
CLUSTER_HEADER: Final = "Cleancut-Cluster"
"""Request header naming the intended cluster. A fork may have the same secret and agents, and later the same port."""
NOT_HERE: Final = "not-here"

HOST_CONNECTIONS_MAX: Final = 4_096
"""Connections of clients at one participant, and at most a third of its open files. Three quarters may wait for
replies."""
HTTP_IDLE_SECONDS: Final = 30.0
"""A connection must bring a complete request within this time. Otherwise slow clients could take all connections."""
HTTP_HANDSHAKE_SECONDS: Final = 10.0
"""From a connection to the end of its TLS handshake. It exceeds the longest time that a client waits for one."""


class Ticket(msgspec.Struct, frozen=True, kw_only=True):
    """Credentials for a host that has its own key. The host must never see the caller's token, which it could reuse."""

    url: str
    """Where it answers requests for its agents."""
    token: str
    """An access token with the caller's permissions, valid only at this process."""
    certificate: str
    """The SHA-256 of its TLS certificate, in hex."""


class Host(msgspec.Struct, frozen=True, kw_only=True):
    """A participant with agents."""

    participant: str
    """Its id."""
    url: str | None
    """Where it answers requests for its agents. None: it has no port, or needs a ``ticket``."""
    address: str
    """Where other participants reach it."""
    agents: tuple[str, ...] = ()
    """The agents placed here by name. With ``agent`` in the query: only that agent."""
    shards: Shards = NO_SHARDS
    """Its shards of on-demand agents. Empty with ``agent`` in the query."""
    ticket: Ticket | msgspec.UnsetType = msgspec.UNSET
    """Only in a cluster with separate keys, and only from a coordinator."""


class Hosts(msgspec.Struct, frozen=True, kw_only=True):
    """Who hosts which agent."""

    cluster: str
    """Its name."""
    hosts: tuple[Host, ...]
    """Excludes participants that are lost or shutting down."""
    authority: str | None = None
    """The certificate that has signed those of the hosts, as PEM. None: no ``url`` begins with ``https``."""


def is_plain_loopback(url: str) -> bool:
    """Whether requests to this address stay on this machine, without TLS."""
    try:
        parts = urlsplit(url)
    except ValueError:
        return False
    return parts.scheme in {"http", "ws"} and is_loopback(parts.hostname or "")


def keeps(member: Member, agent: str) -> bool:
    """Whether a member that has this agent is not about to hand it over."""
    return not member.leaving and not (member.releasing and agent in member.releasing)


def hosts_of(
    members: Iterable[Member], *, plain: bool, agent: str = "", ticket: Callable[[str], str] | None = None
) -> tuple[Host, ...]:
    """Return the members that currently accept input.

    Args:
        members: The topology's members.
        plain: The caller connected over loopback without TLS. For other callers ``127.0.0.1`` may be a different
            machine, and their token must not be sent to whatever listens there.
        agent: If set, return only this agent's host.
        ticket: With separate keys: returns the caller's token for a `process_of`, or "".
    """
    hosts = []
    for member in members:
        if member.leaving or not (member.agents or member.shards):
            continue
        if agent and not (member.holds(agent) and keeps(member, agent)):
            continue
        scheme = "http" if plain and is_plain_loopback(member.address) else "https"
        address = without_key(member.address)
        url = scheme + address[2:] if address.startswith("ws://") else None
        agents, shards = ((agent,), NO_SHARDS) if agent else (member.agents, member.shards - member.releasing)
        host = Host(participant=member.id, url=None if ticket else url, address=address, agents=agents, shards=shards)
        if ticket and url and (certificate := certificate_of(member.address)):
            token = ticket(process_of(member.id, member.address))
            host_ticket = Ticket(url=url, token=token, certificate=certificate.hex()) if token else msgspec.UNSET
            host = msgspec.structs.replace(host, ticket=host_ticket)
        hosts.append(host)
    return tuple(hosts)


def needs_authority(hosts: Iterable[Host]) -> bool:
    """Whether one of them is reached with TLS."""
    return any(host.url and host.url.startswith("https:") for host in hosts)


class Hosting(Protocol):
    """The participant interface used by the host's HTTP routes."""

    id: str
    cluster: str
    keys: ClusterKeys

    @property
    def members(self) -> Sequence[Member]:
        """The members of the current topology."""
        ...

    def has(self, agent: str) -> bool:
        """Whether it answers for this agent now. "": for any."""
        ...

    async def take(self, asked: Ingest) -> Ingested | None:
        """Accept or reject an input. Returns None if the outcome is unknown."""
        ...

    async def reply(self, what: ReadReply) -> dict[str, Any]:
        """Return a call's status, in the same form as for a coordinator."""
        ...

    async def events(self, listener: Listener, seconds: float) -> list[dict[str, Any]]:
        """The next events of a stream."""
        ...

    async def revoked(self) -> Mapping[str, int] | None:
        """Return `protocol.control.messages.Revoked.names`; None if neither leader nor store confirmed it recently."""
        ...

    def measure(self) -> Measures:
        """Collect the participant's metrics."""
        ...

    def refused(self, entry: AuditEntry) -> None:
        """Record a rejected request in the audit log."""
        ...


class HostServer(Protocol):
    """Serves the routes of one `Hosting`."""

    async def serve(self, connected: socket.socket, *, tls: bool) -> None:
        """Take over a connection of which nothing has been read."""
        ...

    async def close(self) -> None:
        """End all connections."""
        ...
