"""What the routes for input, replies and streams need: a way to the agents' hosts.

Coordinators and hosts serve these routes with the same code. A coordinator's way leads over the leader's control connections
(`through_leader`). A host's way ends in its own process (`at_host`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from coordinator.runtime.http.errors import ApiError
from protocol.errors import IllegalName
from protocol.ids import AgentId, agent_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from aiohttp import web

    from coordinator.runtime.http.leader_client import LeaderClient
    from protocol.control.messages import Ingest, Ingested
    from protocol.control.operator_requests import Listener, ReadReply
    from protocol.keys import ClusterKeys
    from protocol.members import Member


def checked_agent(text: str) -> AgentId:
    """An agent id from a request."""
    try:
        return agent_id(text)
    except IllegalName as error:
        raise ApiError(400, "bad-agent", str(error)) from None


class Way(Protocol):
    waiting_max: int
    """Requests that may wait for replies and streams."""
    relays: bool
    """Whether an open stream goes on through `forward` when its agent is not reached from here any more."""

    @property
    def forward(self) -> LeaderClient:
        """Gets the requests for agents that are not reached from here."""
        ...

    @property
    def closed(self) -> bool:
        """Whether this server ends."""
        ...

    def cluster(self) -> tuple[str, ClusterKeys, list[Member]]:
        """Its name, its keys, and the members that are not known to be lost."""
        ...

    def reaches(self, agent: str = "") -> bool:
        """Whether requests for this agent, or for any, are answered here."""
        ...

    def demand_host(self, agent: str) -> None:
        """Raise if it is certain that nobody hosts the agent."""
        ...

    async def hand_over(
        self, request: web.Request, agent: AgentId, make: Callable[[int, int], Ingest], size: int
    ) -> tuple[str, Ingested]:
        """Give an input to the agent's host, and return its id and answer. `make` gets a session and a request's number."""
        ...

    async def ask(self, what: ReadReply) -> dict[str, Any]:
        """How a call stands. Without an answer it counts as pending."""
        ...

    async def find(self, token: str, end: float) -> dict[str, Any]:
        """The ``agent`` and ``message`` of the call with a token."""
        ...

    async def read(self, listener: Listener, seconds: float) -> list[dict[str, Any]] | None:
        """The next events of a stream. None: its host has not answered."""
        ...
