"""The routes for input, replies and streams, served by a participant for its own agents.

The participant loads this by name when the first request comes, because the two packages do not import each other.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from coordinator.runtime.api.agent_messages import add_ingest_routes
from coordinator.runtime.api.metrics import Exposition
from coordinator.runtime.api.participant_metrics import participant_metrics
from coordinator.runtime.api.replies import PAUSE_SECONDS, no_reply
from coordinator.runtime.http.access import AccessCounts, access_middleware
from coordinator.runtime.http.command_log import CommandLog
from coordinator.runtime.http.errors import BODY_BYTES_MAX, ApiError, errors_middleware
from coordinator.runtime.http.leader_client import LeaderClient
from coordinator.runtime.http.named_tokens import NamedTokens
from coordinator.runtime.http.plain_posts import PlainPosts, finish_requests, in_middlewares
from coordinator.runtime.http.signed_requests import bearer_token
from coordinator.runtime.participants.inputs import ANSWER_SECONDS_MAX
from coordinator.runtime.participants.requests import Unanswered
from protocol.calls import NO_REPLY, PENDING
from protocol.control.hosts import (
    CLUSTER_HEADER,
    HOST_CONNECTIONS_MAX,
    HOST_HEADER,
    HTTP_HANDSHAKE_SECONDS,
    HTTP_IDLE_SECONDS,
    NOT_HERE,
    Hosting,
)
from protocol.control.operator_requests import Listener, ReadReply
from protocol.lazy import import_quickly
from protocol.system.loopback import is_loopback
from protocol.system.open_files import DescriptorShortage, files_max
from protocol.system.python_gc import collect_less, restore_threshold
from protocol.system.slow_links import seconds_for
from protocol.tokens import PREFIX

if TYPE_CHECKING:
    import socket
    import ssl
    from collections.abc import Callable, Mapping

    from protocol.control.messages import Ingest, Ingested
    from protocol.ids import AgentId
    from protocol.keys import ClusterKeys
    from protocol.members import Member

log = logging.getLogger("cleancut.api")
_is_loopback = lru_cache(64)(is_loopback)
_SHUTDOWN_SECONDS: Final = 1.0
"""Grace period for open requests when the participant shuts down."""
_POLL_SECONDS: Final = 0.25
"""Interval of the shared timer that expires inputs. A timer per input would add 5% to the CPU cost of a call."""


def not_here(participant: str, subject: str) -> ApiError:
    """Build the 421 error for a request that another process must serve."""
    return ApiError(
        421,
        "not-here",
        f"{participant} is not currently serving {subject}",
        "send it to a coordinator, or ask GET /v1/hosts again",
    )


_MANY_CLIENTS: Final = 16
"""Each open call holds some fifty objects. Collections that find only those would take a tenth of the CPU."""


class _NoForwarding(LeaderClient):
    """Refuses to forward requests: a host serves only its own agents."""

    async def pass_on(self, request: web.Request, *_: object, **__: object) -> web.Response:
        raise not_here(self._me, request.match_info.get("agent", "any agent"))


class AtHost:
    """A participant's HTTP server.

    Implements `coordinator.runtime.api.routing.AgentRouter` and `protocol.control.hosts.HostServer`.

    Args:
        hosting: The participant.
        name: Its host name or address.
        process: With per-participant keys: the process id that tickets (access tokens for one host) must name.
        tls: With per-participant keys: a context with the certificate that the participant registered.
    """

    relays = False

    def __init__(self, hosting: Hosting, name: str, process: str = "", tls: ssl.SSLContext | None = None) -> None:
        self._hosting = hosting
        self._name = name
        # Reserve most file descriptors for peers, logs, the store and user code.
        self._connections_max = int(min(HOST_CONNECTIONS_MAX, files_max() / 3))
        self.waiting_max = self._connections_max * 3 // 4  # leave capacity for requests that unblock the waiting ones
        self.forward = _NoForwarding(hosting.id, lambda: None, seconds_max=0)
        self.closed = False
        self._tls = tls
        self._opening = 0
        self._preparing = asyncio.Lock()
        self._loop = asyncio.get_running_loop()
        self._shortage = DescriptorShortage(self._loop)
        self._replaced_threshold: int | None = None
        self._deadlines: dict[asyncio.Task[Any], float] = {}
        """Task of each request whose input is being accepted -> its deadline."""
        self._expiry_timer: asyncio.TimerHandle | None = None
        self._tokens = NamedTokens(hosting.keys, hosting.cluster, self._revoked, host=process)
        command_log = CommandLog(hosting.id, hosting.refused)
        guard = access_middleware(hosting.keys, [name], AccessCounts(), named=self._tokens, at_host=self.check)
        middlewares = [command_log.around, errors_middleware(log), guard]
        app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=middlewares)
        app.on_response_prepare.append(self._add_host_headers)
        self._post = in_middlewares(add_ingest_routes(app, self).post, middlewares)
        self._headers = {HOST_HEADER: hosting.id, "X-Content-Type-Options": "nosniff"}
        self._fast_connections: set[PlainPosts] = set()
        """Connections whose requests are simple posts, which are parsed without aiohttp."""
        app.router.add_get("/metrics", self._metrics)
        self._runner = web.AppRunner(
            app, access_log=None, keepalive_timeout=HTTP_IDLE_SECONDS, shutdown_timeout=_SHUTDOWN_SECONDS
        )

    # --- connections --------------------------------------------------------------------------------------------------

    async def serve(self, connected: socket.socket, *, tls: bool) -> None:
        async with self._preparing:
            if self._runner.server is None:
                await self._runner.setup()
            if tls and self._tls is None:
                certificates = await asyncio.to_thread(import_quickly, "protocol.host_certificates")
                self._tls = certificates.server_context(self._hosting.keys, self._name)
        loop = self._loop
        server = self._runner.server
        assert server is not None
        clients = self._opening + len(self._fast_connections) + len(server.connections)
        if clients >= _MANY_CLIENTS:
            self._replaced_threshold = collect_less() or self._replaced_threshold
        if clients >= self._connections_max:
            self._shortage.warn()
            connected.close()
            return
        self._opening += 1
        try:
            with suppress(OSError):  # the client has gone, or does not trust us
                await loop.connect_accepted_socket(
                    partial(PlainPosts, self._post, self._headers, server, self._fast_connections),
                    connected,
                    ssl=self._tls if tls else None,
                    ssl_handshake_timeout=HTTP_HANDSHAKE_SECONDS if tls else None,
                    ssl_shutdown_timeout=1.0 if tls else None,
                )
        finally:
            self._opening -= 1

    async def close(self) -> None:
        self.closed = True
        restore_threshold(self._replaced_threshold)
        await self._tokens.close()
        if (server := self._runner.server) is not None:
            transports = [connection.transport for connection in server.connections]
            await asyncio.gather(self._runner.cleanup(), finish_requests(self._fast_connections, _SHUTDOWN_SECONDS))
            for transport in transports + [connection.transport for connection in self._fast_connections]:
                if transport is not None:
                    transport.abort()  # a graceful TLS shutdown waits for the client, and could outlive the event loop
            await asyncio.sleep(0)

    def check(self, request: web.Request) -> None:
        """Apply the access checks that are specific to hosts."""
        plain = not request.secure and not _is_loopback(request.get_extra_info("sockname", ("",))[0])
        if plain and not (request.path == "/metrics" and self._is_scraper(bearer_token(request))):
            raise ApiError(
                403,
                "needs-tls",
                "a host accepts plain HTTP only on loopback, or for the role metrics",
                "use the url that GET /v1/hosts gives",
            )
        if self._hosting.keys.separate and not bearer_token(request).startswith(PREFIX):
            raise ApiError(
                401, "needs-ticket", "this host requires a ticket", "get one from GET /v1/hosts on a coordinator"
            )
        if (cluster := request.headers.get(CLUSTER_HEADER)) not in {None, self._hosting.cluster}:
            raise not_here(self._hosting.id, f"the cluster {cluster!a:.80}")

    def _is_scraper(self, token: str) -> bool:
        """Only a token that can do nothing else may cross the network in the clear."""
        return (grant := self._tokens.grant_of(token)) is not None and grant.role == "metrics"

    async def _metrics(self, _: web.Request) -> web.Response:
        return web.Response(
            body=participant_metrics(self._hosting.measure()), headers={"Content-Type": Exposition.CONTENT_TYPE}
        )

    async def _revoked(self) -> Mapping[str, int]:
        if (revoked := await self._hosting.revoked()) is None:
            raise not_here(self._hosting.id, "named tokens")
        return revoked

    async def _add_host_headers(self, _: web.Request, response: web.StreamResponse) -> None:
        response.headers.update(self._headers)

    # --- routing ---

    def cluster(self) -> tuple[str, ClusterKeys, list[Member]]:
        return self._hosting.cluster, self._hosting.keys, list(self._hosting.members)

    def reaches(self, agent: str = "") -> bool:
        return self._hosting.has(agent)

    def require_host(self, agent: str) -> None:
        """Do nothing: the caller has already checked that the agent is hosted here."""

    async def submit(
        self, _: web.Request, agent: AgentId, make: Callable[[int, int], Ingest], size: int
    ) -> tuple[str, Ingested]:
        seconds = ANSWER_SECONDS_MAX + seconds_for(size)
        task = asyncio.current_task(self._loop)
        assert task is not None, "each request runs in its own task"
        self._deadlines[task] = self._loop.time() + seconds
        self._expiry_timer = self._expiry_timer or self._loop.call_later(_POLL_SECONDS, self._cancel_expired)
        try:
            answer = await self._hosting.take(make(0, 0))  # a local request has no session or request number
        except asyncio.CancelledError:
            # `_cancel_expired` removes a task before cancelling it. Any other cancellation must propagate.
            if task in self._deadlines or task.uncancel():
                raise
            raise Unanswered(f"not within {seconds:.0f} s") from None
        finally:
            self._deadlines.pop(task, None)
        if answer is None:
            raise Unanswered("it is shutting down or rolling back")
        if answer.code in {NOT_HERE, "leaving"}:
            raise not_here(self._hosting.id, agent)
        return self._hosting.id, answer

    def _cancel_expired(self) -> None:
        for task in [task for task, end in self._deadlines.items() if end <= self._loop.time()]:
            del self._deadlines[task]
            task.cancel()
        self._expiry_timer = self._loop.call_later(_POLL_SECONDS, self._cancel_expired) if self._deadlines else None

    async def ask(self, what: ReadReply) -> dict[str, Any]:
        return await self._hosting.reply(what)

    async def find(self, token: str, end: float) -> dict[str, Any]:
        """Look up a call locally. An unknown token gets 421, since only a coordinator can rule out other hosts."""
        while "agent" not in (call := await self.ask(ReadReply(token=token))):
            if call["state"] == NO_REPLY:
                raise no_reply()
            if call["state"] != PENDING or asyncio.get_running_loop().time() >= end or not self.reaches():
                raise not_here(self._hosting.id, f"the token {token[:80]!a}")
            await asyncio.sleep(PAUSE_SECONDS)
        return call

    async def read(self, listener: Listener, seconds: float) -> list[dict[str, Any]] | None:
        return await self._hosting.events(listener, seconds)
