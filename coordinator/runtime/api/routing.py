"""The interface through which the input, reply and stream routes reach an agent's host.

Coordinators and hosts serve these routes with the same code. A coordinator routes over the leader's control connections
(`through_leader`); a host delivers within its own process (`at_host`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from coordinator.runtime.http.errors import ApiError
from protocol.agent_selection import AgentPattern
from protocol.errors import IllegalName, Refused
from protocol.ids import AgentId, agent_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from aiohttp import web

    from coordinator.runtime.http.leader_client import LeaderClient
    from protocol.control.messages import Ingest, Ingested
    from protocol.control.operator_requests import Listener, ReadReply
    from protocol.keys import ClusterKeys
    from protocol.members import Member


def checked_pattern(text: str) -> AgentPattern:
    """Parse a pattern of agents from a request."""
    try:
        return AgentPattern(text)
    except Refused as error:
        raise ApiError(400, "bad-value", str(error)) from None


def checked_agent(text: str) -> AgentId:
    """Validate an agent id from a request. Raises `ApiError`."""
    try:
        return agent_id(text)
    except IllegalName as error:
        raise ApiError(400, "bad-agent", str(error)) from None


class AgentRouter(Protocol):
    """Routes requests to the participants that host the agents."""

    waiting_max: int
    """Maximum number of requests waiting for replies and streams."""
    relays: bool
    """Whether an open stream continues through `forward` once its agent is no longer reachable from here."""

    @property
    def forward(self) -> LeaderClient:
        """The client that forwards requests for agents that are not reachable from here."""
        ...

    @property
    def closed(self) -> bool:
        """Whether this server is shutting down."""
        ...

    def cluster(self) -> tuple[str, ClusterKeys, list[Member]]:
        """Return the cluster's name, its keys, and the members that are not known to be lost."""
        ...

    def reaches(self, agent: str = "") -> bool:
        """Whether requests for this agent, or for any, are answered here."""
        ...

    def require_host(self, agent: str) -> None:
        """Raise if it is certain that nobody hosts the agent."""
        ...

    async def submit(
        self, request: web.Request, agent: AgentId, make: Callable[[int, int], Ingest], size: int
    ) -> tuple[str, Ingested]:
        """Deliver an input, and return the host's id and response. `make(session, request_id)` builds the message."""
        ...

    async def ask(self, what: ReadReply) -> dict[str, Any]:
        """Return the state of a call. It counts as pending if the host does not respond."""
        ...

    async def find(self, token: str, end: float) -> dict[str, Any]:
        """The ``agent`` and ``message`` of the call with a token."""
        ...

    async def read(self, listener: Listener, seconds: float) -> list[dict[str, Any]] | None:
        """The next events of a stream. None: its host has not answered."""
        ...
