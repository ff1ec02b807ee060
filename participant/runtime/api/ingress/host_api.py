"""Serves clients that connect directly to this participant: input, replies, reads and streams of local agents.

It reuses the coordinator's routes and access checks, and imports them on the first request to keep startup fast.

Rules:
    * Input is accepted and replies are released only for an agent that is here and not moving, and only after
      `LeaseManager.confirm` has ruled out a takeover. Refused clients fall back to the coordinators.
    * Answered calls that are in no epoch yet are reported to the leader, which lists them if a takeover undoes them.

`answer_probe` serves ``/livez`` and ``/healthz``. These probes arrive every few seconds without an access token or TLS,
and reveal nothing about the cluster. Handling them here means that a participant without clients loads no web server.
"""

from __future__ import annotations

import asyncio
import json
import socket
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import urlsplit

import msgspec

from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.runtime.network.transports.shared_port import PROBE, SharesPort
from protocol.calls import ELSEWHERE
from protocol.channels.addresses import process_of
from protocol.control.hosts import NOT_HERE, Hosts, HostServer, hosts_of, keeps, needs_authority
from protocol.control.messages import CallsAnswered, Ingest, Ingested
from protocol.lazy import import_quickly
from protocol.measures import Measures

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from participant.machine.events import EnterTopology
    from participant.runtime.api.ingress.input_gate import InputGate
    from participant.runtime.api.ingress.replies import Replies
    from participant.runtime.api.ingress.streams import Streams
    from participant.runtime.network.connection.in_database import WorkerControl
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.lease import LeaseManager
    from participant.runtime.shared.resources import Resources
    from protocol.audit import AuditEntry
    from protocol.control.operator_requests import Listener, ReadReply
    from protocol.members import Member

_ROUTES: Final = "coordinator.runtime.api.at_host"
"""Loaded by name, because the two packages do not import each other."""
_REFUSAL_NS: Final = 1_000_000_000
"""After a failed lease confirmation, requests are refused immediately for this long."""
_POLL_SECONDS: Final = 1.0
"""How often a waiting stream listener checks whether its agent has moved."""
_REPORT_SECONDS: Final = 0.02
"""The minimum interval between reports of answered calls."""
_REPORT_RETRY_SECONDS: Final = 0.5
_REPORT_BATCH: Final = 1_000

_SECONDS_MAX: Final = 5.0
_HEAD_BYTES_MAX: Final = 8_192


class HostApi(Part):
    """Implements `protocol.control.hosts.Hosting`, the backend of the HTTP routes."""

    def __init__(
        self,
        core: Core,
        resources: Resources,
        lease: LeaseManager,
        gate: InputGate,
        replies: Replies,
        streams: Streams,
        agent_problems: Callable[[], Awaitable[list[str]]],
    ) -> None:
        self.id: str = core.id
        self.cluster: str = core.cluster
        self.keys = resources.keys
        self.measure: Callable[[], Measures] = lambda: Measures({}, {}, {}, {})
        """See `Hosting`. The participant sets it."""
        self._core = core
        self._store = resources.store
        self._control = resources.control
        self._log = resources.shared_log
        self._wire = resources.wire
        self._port = resources.monitoring_port
        self._lease = lease
        self._gate = gate
        self._replies = replies
        self._streams = streams
        self._agent_problems = agent_problems
        self._server: HostServer | None = None
        self._loading = asyncio.Lock()
        self._authority = ""
        self._running = False
        self._refuse_until = 0
        self._unreported: dict[bytes, None] = {}
        self._report_timer: asyncio.TimerHandle | None = None
        self._counts = dict.fromkeys(("direct_inputs", "direct_replies"), 0)
        if isinstance(self._wire, SharesPort):
            self._wire.share_port(self._serve)

    async def start(self) -> None:
        """Open the port for probes and metrics, unless the transport shares its own."""
        if self._port is not None:
            await self._port.start(self._serve)

    async def _serve(self, connected: socket.socket, *, tls: bool) -> None:
        if await answer_probe(connected, self._reasons_not_ready):
            return
        if tls and self.keys.separate and self._port is not None:
            connected.close()  # it has registered no certificate, and its key cannot sign one
            return
        async with self._loading:
            if self._server is None:
                routes = await in_thread(import_quickly, _ROUTES)
                address = self._wire.address
                own = (process_of(self.id, address), getattr(self._wire, "tls", None)) if self.keys.separate else ()
                name = urlsplit(address).hostname if self._port is None else self._port.host_name
                self._server = routes.AtHost(self, name, *own)
        await self._server.serve(connected, tls=tls)

    async def _reasons_not_ready(self) -> list[str]:
        """List why this host is not ready. Coordinators are not asked, since agents keep running during elections."""
        core = self._core
        if self._gate.closed or core.machine.leaving or core.machine.suspending or core.lifetime.ended.is_set():
            return ["it is leaving"]
        if not core.lifetime.member.is_set():
            return ["it is not a member of the cluster yet"]
        if getattr(self._control, "of_workers", False):
            if self._log is not None and self._log.space.wait_reason:
                return ["it cannot commit to the database"]
            if reasons := cast("WorkerControl", self._control).unready:
                return list(reasons)
        return await self._agent_problems() if self._running else ["its agents wait for a rollback to end"]

    @property
    def members(self) -> Sequence[Member]:
        topology = self._core.machine.topology
        return () if topology is None else topology.members

    async def hosts(self, *, plain: bool) -> Hosts:
        """Who hosts what, for this participant's own calls."""
        hosts = hosts_of(self.members, plain=plain)
        if needs_authority(hosts) and not self._authority:
            self._authority = (await in_thread(import_quickly, "protocol.host_certificates")).authority(self.keys)
        return Hosts(cluster=self.cluster, hosts=hosts, authority=self._authority or None)

    def has(self, agent: str) -> bool:
        core = self._core
        running = self._running and core.lifetime.member.is_set() and not core.lifetime.ended.is_set()
        if not running or core.clock.now() < self._refuse_until:
            return False
        topology = core.machine.topology
        me = None if topology is None else topology.member(core.id)
        return me is not None and (not agent or (core.machine.router.is_here(agent) and keeps(me, agent)))

    async def _is_current(self) -> bool:
        if not (current := await self._lease.confirm()):
            self._refuse_until = self._core.clock.now() + _REFUSAL_NS
        return current

    async def take(self, request: Ingest) -> Ingested | None:
        if not (await self._is_current() and self.has(request.agent)):
            return Ingested(session=0, request=0, code=NOT_HERE)
        self._counts["direct_inputs"] += 1
        return await self._gate.take_request(request)

    async def reply(self, what: ReadReply) -> dict[str, Any]:
        document = await self._replies.document(what)
        if "data" in document:
            document["data"] = json.loads(msgspec.json.encode(document["data"]))
        # Confirm after the wait: another participant may have taken the agent over in the meantime.
        if not await self._is_current():
            return {"state": ELSEWHERE}
        self._counts["direct_replies"] += "reply" in document
        if "unsaved" in document:
            self._unreported[what.message] = None
            if self._report_timer is None:
                self._report_answered()
        return document

    async def events(self, listener: Listener, seconds: float) -> list[dict[str, Any]]:
        """See `Hosting`. Streamed items are best-effort, so they need no lease confirmation."""
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        while True:
            left = max(0.0, end - loop.time())
            events: list[dict[str, Any]] = json.loads(await self._streams.page(listener, min(left, _POLL_SECONDS)))
            if events or loop.time() >= end or not self.has(listener.agent):
                return events

    async def revoked(self) -> Mapping[str, int] | None:
        return await self._lease.guard.revoked(self._revoked_in_store)

    def _revoked_in_store(self) -> Mapping[str, int]:
        from protocol.epochs.ledger_copy import read_revoked

        return read_revoked(self._store, self.keys)

    def refused(self, entry: AuditEntry) -> None:
        self._lease.guard.refused(entry)

    def _report_answered(self) -> None:
        self._report_timer = None
        unsaved = self._replies.answered.unsaved
        pause = _REPORT_SECONDS
        batch = list(islice(self._unreported, _REPORT_BATCH))
        if not batch or self._core.lifetime.closed:
            return
        calls = tuple((message_id, unsaved[message_id]) for message_id in batch if message_id in unsaved)
        if not calls or self._control.send(CallsAnswered(session=self._core.machine.session, calls=calls)):
            for message_id in batch:
                del self._unreported[message_id]
        else:
            pause = _REPORT_RETRY_SECONDS
        self._report_timer = asyncio.get_running_loop().call_later(pause, self._report_answered)

    def entered(self, effect: EnterTopology) -> None:
        self._running = True
        self._refuse_until = 0

    def halt(self) -> None:
        self._running = False

    def statistics(self) -> dict[str, int]:
        return dict(self._counts)

    async def close(self) -> None:
        if self._report_timer is not None:
            self._report_timer.cancel()
        if self._port is not None:
            await self._port.close()
        if self._server is not None:
            await self._server.close()


async def answer_probe(connected: socket.socket, reasons_not_ready: Callable[[], Awaitable[list[str]]]) -> bool:
    """Answer and close the connection if its request is a probe. Otherwise leave it unread, and return False.

    Args:
        connected: Its first bytes have arrived.
        reasons_not_ready: Says why the participant cannot work.

    Raises:
        OSError: The other end has gone, or is too slow.
    """
    probe = PROBE.match(connected.recv(16, socket.MSG_PEEK))
    if probe is None:
        return False
    loop = asyncio.get_running_loop()
    head = b""
    with connected:
        async with asyncio.timeout(_SECONDS_MAX):
            # Closing a socket with unread bytes resets it, and the answer may be lost.
            while b"\n\r\n" not in head and b"\n\n" not in head:
                piece = await loop.sock_recv(connected, _HEAD_BYTES_MAX)
                head += piece
                if not piece or len(head) > _HEAD_BYTES_MAX:
                    return True
            alive = probe[2] == b"livez"
            reasons = [] if alive else await reasons_not_ready()
            body = json.dumps({"alive": True} if alive else {"ready": not reasons, "reasons": reasons})
            answer = (
                f"HTTP/1.1 {'503 Service Unavailable' if reasons else '200 OK'}\r\nContent-Type: application/json\r\n"
                f"Content-Length: {len(body)}\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n"
            )
            await loop.sock_sendall(connected, (answer + (body if probe[1] == b"GET" else "")).encode())
    return True
