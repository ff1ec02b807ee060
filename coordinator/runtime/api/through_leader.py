"""Routes input, replies and streams through the leader, for clients that do not contact hosts directly.

Only the leader has control connections to the hosts, so a follower forwards the request once. These requests change
neither the leader's state machine nor the ledger.
"""

from __future__ import annotations

import asyncio
import json
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from coordinator.runtime.api.agent_messages import DEPLOY_SECONDS_MAX
from coordinator.runtime.api.replies import GRACE_SECONDS, PAUSE_SECONDS, no_reply
from coordinator.runtime.api.takeover import answered_calls
from coordinator.runtime.http.errors import ApiError
from coordinator.runtime.http.leader_client import LeaderClient, was_forwarded
from coordinator.runtime.participants.inputs import TRY_AGAIN
from coordinator.runtime.participants.requests import consult
from coordinator.runtime.participants.stream_readers import Events, StreamReader
from protocol.calls import NO_REPLY, PENDING
from protocol.control.answered import AnsweredCall
from protocol.control.messages import Consulted, Ingest, Ingested
from protocol.control.operator_requests import Listener, ReadReply
from protocol.limits import REPLY_WAITING_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from aiohttp import web

    from coordinator.runtime.api.ledger_reader import LedgerReader
    from coordinator.runtime.api.running import RunningCoordinator
    from protocol.ids import AgentId
    from protocol.keys import ClusterKeys
    from protocol.members import Member

DEPLOY_WAITING_MAX: Final = 1_024
_POLL_SECONDS: Final = 1.0
"""How often a waiting stream reader checks whether its agent has moved."""


class LeaderRouter:
    """The coordinator's implementation of `coordinator.runtime.api.routing.AgentRouter`."""

    waiting_max = REPLY_WAITING_MAX
    relays = True

    def __init__(self, service: RunningCoordinator, reader: LedgerReader) -> None:
        self._service = service
        self._reader = reader
        self._deploy_waiting = 0
        self._version = -1
        self._sessions: dict[str, int] = {}
        """Agent -> session of its host, in that version of the topology."""
        self._readers: dict[int, StreamReader] = {}
        service.driver.hub.answered_now = partial(answered_calls, service)

    @property
    def forward(self) -> LeaderClient:
        return self._service.forward

    @property
    def closed(self) -> bool:
        return self._service.events.closed

    def cluster(self) -> tuple[str, ClusterKeys, list[Member]]:
        self._reader.require_ready()
        service = self._service
        lost = {member.id for member in service.ledger.participants.lost_members()}
        members = [member for member in service.ledger.state.topology.members if member.id not in lost]
        return service.config.cluster, service.keys, members

    def reaches(self, agent: str = "") -> bool:
        """The leader reaches all agents."""
        return self._service.leads

    def require_host(self, agent: str) -> None:
        if not self._session_of(agent) and self._all_hosts_available():
            raise ApiError(404, "no-agent", f"no participant hosts {agent}")

    async def submit(
        self, request: web.Request, agent: AgentId, make: Callable[[int, int], Ingest], size: int
    ) -> tuple[str, Ingested]:
        hub = self._service.driver.hub
        leaving = 0
        end = asyncio.get_running_loop().time() + DEPLOY_SECONDS_MAX
        while True:
            member = await self._host(agent, but=leaving, end=end)
            if member is None:
                hint = "" if was_forwarded(request) else "check the kind; `cleancut participants` lists the hosts"
                details = {"starting": True} if self._is_starting() else {}
                raise ApiError(404, "no-agent", f"no participant hosts {agent}", hint, details=details)
            answer = await hub.ingests.submit(hub, member.session, partial(make, member.session), size)
            if answer.code != "leaving":
                return member.id, answer
            leaving = member.session

    def _is_starting(self) -> bool:
        """Whether an agent that nobody hosts may well have a host in a moment."""
        members = self._service.ledger.state.topology.members
        hub = self._service.driver.hub
        return not (
            members and self._all_hosts_available() and all(hub.connected(member.session) for member in members)
        )

    async def _host(self, agent: AgentId, *, but: int, end: float) -> Member | None:
        """Return the agent's host. Waits until `end` while the agent is in a handover or still at session `but`."""
        ledger = self._service.ledger
        version = -1
        member: Member | None = None
        is_moving = False

        def settled() -> bool:
            nonlocal version, member, is_moving
            state = ledger.state
            if version != state.topology.version:
                version = state.topology.version
                member = next((candidate for candidate in state.topology.members if candidate.holds(agent)), None)
                if member is None:
                    is_moving = any(part.holds(agent) for part in state.suspended)
                else:
                    is_moving = member.leaving or member.session == but or agent in member.releasing
            return not is_moving

        if not settled() and self._deploy_waiting < DEPLOY_WAITING_MAX:
            self._deploy_waiting += 1
            try:
                await self._service.changes.wait_until(settled, end - asyncio.get_running_loop().time())
            finally:
                self._deploy_waiting -= 1
        if is_moving:
            text = f"the participant of {agent} is leaving or has left, and no other has the agent yet"
            raise ApiError(503, "leaving", text, TRY_AGAIN, headers={"Retry-After": "1"})
        return member

    async def ask(self, what: ReadReply) -> dict[str, Any]:
        outcome = await self._ask(self._session_of(what.agent), what)
        if "unsaved" in outcome:
            answered_calls(self._service).add(what.message, msgspec.convert(outcome["unsaved"], AnsweredCall))
        return outcome

    async def find(self, token: str, end: float) -> dict[str, Any]:
        """Ask all participants who has the call with a token."""
        while True:
            topology = self._service.ledger.state.topology
            version = topology.version
            what = ReadReply(token=token)
            answers = await asyncio.gather(*(self._ask(member.session, what) for member in topology.members))
            if call := next((answer for answer in answers if "agent" in answer), None):
                return call
            states = {answer["state"] for answer in answers}
            # An agent that moved during the queries could have been missed at both hosts.
            unchanged = version == self._service.ledger.state.topology.version
            if PENDING not in states and unchanged and self._all_hosts_available():
                if NO_REPLY in states:
                    raise no_reply()
                raise ApiError(404, "no-input", f"no agent has an input with the token {token[:80]!a}", "post it again")
            if asyncio.get_running_loop().time() >= end or not self._service.leads:
                text = "a participant that may have this input is unavailable or starting"
                raise ApiError(503, "not-found-yet", text, "try again", headers={"Retry-After": "1"})
            await asyncio.sleep(PAUSE_SECONDS)

    def _all_hosts_available(self) -> bool:
        """Whether no participant is lost or being deployed."""
        ledger = self._service.ledger
        return not ledger.state.suspended and not ledger.participants.lost_members()

    def _session_of(self, agent: str) -> int:
        """The session of an agent's host; 0: it has none."""
        topology = self._service.ledger.state.topology
        if self._version != topology.version:
            self._version = topology.version
            self._sessions = {hosted: member.session for member in topology.members for hosted in member.agents}
        by_shard = (member.session for member in topology.members if agent in member.shards)
        return self._sessions.get(agent) or next(by_shard, 0)

    async def _ask(self, session: int, query: ReadReply) -> dict[str, Any]:
        """Ask one participant. Without an answer the call counts as pending."""
        hub = self._service.driver.hub
        try:
            answer = await hub.asks.ask(
                hub,
                session,
                lambda number: consult(session, number, query),
                query.wait_ms / 1000 + GRACE_SECONDS,
            )
        except ApiError:
            return {"state": PENDING}
        return dict(json.loads(answer.body)) if isinstance(answer, Consulted) else {"state": PENDING}

    async def read(self, listener: Listener, seconds: float) -> Events | None:
        if not (session := self._session_of(listener.agent)):
            return None
        if session not in self._readers:
            self._readers = {number: reader for number, reader in self._readers.items() if reader.waiting}
            self._readers[session] = StreamReader(self._service.driver.hub, session)
        loop = asyncio.get_running_loop()
        future = self._readers[session].read(listener)
        end = loop.time() + seconds
        try:
            while seconds and not future.done():
                if loop.time() >= end or session != self._session_of(listener.agent) or self.closed:
                    return []
                await asyncio.wait({future}, timeout=min(_POLL_SECONDS, end - loop.time()))
            return await future
        finally:
            future.cancel()
