"""HTTP client for all requests that clients and participants make about remote agents.

A request goes directly to the agent's host if that is reachable, and otherwise to a coordinator, preferably the
leader. `ApiLink.open` makes one attempt, and `ApiLink.ask` retries where that is safe.
"""

from __future__ import annotations

import asyncio
import io
import json
import logging
import os
import time
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from participant.runtime.api.calling.host_finder import HostFinder
from participant.runtime.api.calling.retry_queue import RetryQueue, new_backoff
from participant.runtime.api.calling.silent_servers import SilentServers
from protocol.control.hosts import CLUSTER_HEADER, HOST_HEADER, WORKERS_HEADER, Hosts, is_plain_loopback
from protocol.errors import ConfigError, Overloaded, Refused, describe
from protocol.system.slow_links import seconds_for

if TYPE_CHECKING:
    import socket
    import ssl
    from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping

    import aiohttp

log = logging.getLogger("cleancut.client")

WAIT_SECONDS: Final = 10
"""Duration of one long poll. If a coordinator stays silent much longer, the next one is tried."""
NOT_REACHED: Final = "not-reached"
UNKNOWN_OUTCOME: Final = "unknown-outcome"
_PAUSE_SECONDS: Final = 0.2
_WARN_AFTER_SECONDS: Final = 10.0
"""A client logs a warning after failing for this long. Elections and most restarts take less."""
_HOST_STARTUP_SECONDS: Final = 10.0
"""After an outage or cluster start, how long a client retries ``no-agent`` while more participants register."""
_HOST_SECONDS: Final = 4.0
"""Response timeout for idempotent input. The host may be frozen, and its agents may have moved."""
_LIST_SECONDS: Final = 3.0
_PROBE_SECONDS: Final = 10.0
"""A host loads its routes with the first request."""
_AVOID_SECONDS: Final = 30.0
"""How long an unresponsive worker is skipped, if there are others. The database keeps listing it for a while."""
_SILENT_SECONDS: Final = 1.0
"""A server that has answered no request for this long counts as failed once a caller stops waiting for it."""
_SMALL_BYTES: Final = 64 << 10
"""A larger body is written in pieces, so that it does not hold the event loop."""
_OPEN: Final[set[aiohttp.ClientSession]] = set()
"""Keeps open sessions alive, so that the event loop can close those of an unreferenced link gracefully."""


class Endpoints(NamedTuple):
    """The addresses of the API and the credentials for it."""

    urls: tuple[str, ...]
    """``http://host:port`` of each coordinator."""
    token: str
    tls: ssl.SSLContext | None = None
    connect: Callable[[], socket.socket] | None = None
    """Connects to the socket in a program's folder, in place of TCP."""
    name: str = ""
    """How error messages refer to the server behind that socket."""
    workers: bool = False
    """These are the workers of one database."""


class ApiLink:
    """A connection pool for the API. Any event loop of any process may use it, and gets its own connections.

    Args:
        find: Called before the first request, and again after a failure. It may raise `Refused` with `NOT_REACHED`.
        patient: Also retry while the cluster is overloaded or its participants are still starting.
        direct: Connect directly to the agents' hosts.
        hosts: Lists the hosts, instead of asking a coordinator. Its argument is true for plain HTTP on loopback.
    """

    def __init__(
        self,
        find: Callable[[], Endpoints | Awaitable[Endpoints]],
        *,
        patient: bool = False,
        direct: bool = True,
        hosts: Callable[[bool], Awaitable[Hosts]] | None = None,
    ) -> None:
        self._discover = find
        self._advertised_urls: tuple[str, ...] = ()
        """Coordinator URLs from the latest response. They may be newer than the configured ones."""
        self._hosts = hosts
        advice = "" if not patient else ". With direct=False a client does not try"
        self._finder = HostFinder(self._list_hosts, self._probe, advice) if direct else None
        self._patient = patient
        self._endpoints: Endpoints | None = None
        self._rotation = self._hops = 0
        self._retries: dict[asyncio.AbstractEventLoop, RetryQueue] = {}
        self._sessions: dict[tuple[int, asyncio.AbstractEventLoop], tuple[aiohttp.ClientSession, Any]] = {}
        """By process and loop."""
        self._workers = False
        """Whether a response showed that the servers are database-mode workers."""
        self._silent: dict[aiohttp.ClientSession, SilentServers] = {}
        self._avoid_until: dict[str, float] = {}
        self._unanswered_since: dict[str, float] = {}
        """Server -> when the first request since its last answer or failure was sent."""
        self.last_failure = ""
        """Why the last request failed, or "" if it succeeded."""
        self._warn_at: float | None = None

    async def _find(self) -> Endpoints:
        result = self._discover()
        entrance = result if isinstance(result, Endpoints) else await result
        # An advertised URL must not downgrade a TLS configuration to plain HTTP.
        plain = all(url.startswith("http://") for url in entrance.urls)
        advertised = (
            url for url in self._advertised_urls if url.startswith("https://") or (plain and url.startswith("http://"))
        )
        return entrance._replace(urls=tuple(dict.fromkeys((*entrance.urls, *advertised))))

    async def ask(
        self,
        method: str,
        path: str,
        *,
        agent: str = "",
        query: Mapping[str, str] | None = None,
        first_query: Mapping[str, str] | None = None,
        body: Mapping[str, object] | None = None,
        repeatable: bool = True,
        brief: bool = False,
        seconds: float | None = 0,
        slow_seconds: float = 0,
    ) -> dict[str, Any]:
        """Send a request and return its JSON response, retrying for up to `seconds` (None: forever).

        Unless it is `repeatable`, it is sent again only if it cannot have arrived. A `first_query` is for the first
        attempt only. For `agent`, `brief` and `slow_seconds`, see `open`.

        Raises:
            Refused: With the API's code, `NOT_REACHED` or `UNKNOWN_OUTCOME`.
            Overloaded: The request had no effect.
        """
        loop = asyncio.get_running_loop()
        may_have_arrived = False
        deadline = None if seconds is None else loop.time() + seconds
        startup_deadline = 0.0
        backoff = None
        while True:
            try:
                opened = self.open(
                    method,
                    path,
                    agent=agent,
                    query=first_query or query,
                    body=body,
                    brief=brief,
                    slow_seconds=slow_seconds,
                )
                async with opened as response:
                    if backoff is not None:
                        self.recovered()
                    return dict(json.loads((await response.read()).decode()))
            except (Overloaded, Refused) as error:
                first_query = None
                code = getattr(error, "code", NOT_REACHED if self._patient else "")
                may_have_arrived |= code == UNKNOWN_OUTCOME
                if code in {NOT_REACHED, UNKNOWN_OUTCOME}:
                    startup_deadline = loop.time() + _HOST_STARTUP_SECONDS * self._patient
                elif code != "no-agent" or loop.time() >= startup_deadline:
                    raise
                if (may_have_arrived and not repeatable) or (deadline is not None and loop.time() >= deadline):
                    raise (Refused(UNKNOWN_OUTCOME, str(error)) if may_have_arrived else error) from None
            backoff = backoff or new_backoff()
            with suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self.pause(backoff.next())

    async def pause(self, seconds: float = _PAUSE_SECONDS) -> None:
        """Wait before a retry; see `RetryQueue`."""
        loop = asyncio.get_running_loop()
        if loop not in self._retries:
            for other in list(self._retries):
                if other.is_closed():
                    self._retries.pop(other, None)
            self._retries[loop] = RetryQueue()
        await self._retries[loop].wait(seconds)

    def recovered(self) -> None:
        """A retry has succeeded, so the waiting requests of this event loop retry now."""
        queue = self._retries.get(asyncio.get_running_loop())
        if queue is not None:
            queue.release_all()

    @asynccontextmanager
    async def open(
        self,
        method: str,
        path: str,
        *,
        agent: str = "",
        query: Mapping[str, str] | None,
        body: Mapping[str, object] | None = None,
        brief: bool = False,
        slow_seconds: float = 0,
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """Make one attempt at the host of `agent`, falling back to a coordinator if that certainly had no effect.

        Raises the errors of `ask`, including while the response is read. `brief` shortens the timeout for the host.
        `slow_seconds` replaces the timeout for a coordinator's response.
        """
        import aiohttp

        from participant.runtime.api.calling import connectors

        try:
            entrance = self._endpoints = self._endpoints or await self._find()
        except Refused as error:
            raise self._failed(self._rotation, error) from None
        data = None if body is None else msgspec.json.encode(body)
        finder = self._finder
        may_give_up = (brief or method == "GET") and len(data or b"") <= _SMALL_BYTES
        if agent and finder is not None and entrance.connect is None and (url := await finder.url(agent)):
            self._unanswered_since.setdefault(url, time.monotonic())
            try:
                # Pings tell a frozen worker from a slow one, which a short timeout would only make slower.
                is_pinged = may_give_up and (entrance.workers or self._workers)
                read_timeout = _HOST_SECONDS + seconds_for(len(data or b"")) if brief and not is_pinged else 0
                async with (
                    await self._watching(entrance, url, finder) if may_give_up else nullcontext(),
                    await self._send(
                        entrance, method, f"{url}/v1/{path}", query, data, finder, read_timeout
                    ) as response,
                ):
                    self._unanswered_since.pop(url, None)
                    if response.status < 300 and HOST_HEADER in response.headers:
                        self.last_failure = ""
                        yield response
                        return
                    await self._refused_by_host(finder, url, response)
            except asyncio.CancelledError:
                if self._has_fallen_silent(url):
                    finder.directory.failed(url, time.monotonic(), probe=False)
                raise
            except (TimeoutError, aiohttp.ClientError, ValueError) as error:
                self._unanswered_since.pop(url, None)
                finder.directory.failed(url, time.monotonic(), probe=False)
                if not connectors.was_not_sent(error):
                    self._set_failure(f"the host of {agent} at {url}: {describe(error)}")
                    raise Refused(UNKNOWN_OUTCOME, self.last_failure) from None
        rotation = self._rotation
        url = self._rotated_urls(entrance)[0]
        name = entrance.name or f"coordinator {url.partition('//')[2]}"
        self._unanswered_since.setdefault(url, time.monotonic())
        try:
            async with (
                await self._watching(entrance, url) if may_give_up else nullcontext(),
                await self._send(entrance, method, f"{url}/v1/{path}", query, data, None, slow_seconds) as response,
            ):
                self._unanswered_since.pop(url, None)
                if response.status >= 300:
                    raise self._refusal(rotation, name, response.status, await response.read())
                self._answered(rotation, len(entrance.urls), response.headers.get("Cleancut-Leader"))
                yield response
        except asyncio.CancelledError:
            if self._has_fallen_silent(url):
                self._avoid(entrance, url)
                self._rotate(rotation)
            raise
        except aiohttp.ClientConnectorCertificateError as error:
            why = f"{name} has a certificate that is not trusted ({error.certificate_error}): is ca_file the cluster's?"
            raise self._failed(rotation, Refused(NOT_REACHED, why)) from None
        except (TimeoutError, aiohttp.ClientError, ValueError) as error:
            self._unanswered_since.pop(url, None)
            self._avoid(entrance, url)
            why = f"{name} {error}" if isinstance(error, connectors.NoProgram) else f"{name}: {describe(error)}"
            raise self._failed(
                rotation, Refused(NOT_REACHED if connectors.was_not_sent(error) else UNKNOWN_OUTCOME, why)
            ) from None

    def _has_fallen_silent(self, url: str) -> bool:
        """Judge a server whose request was cancelled. Each caller's timeout may be shorter than that of the request."""
        now = time.monotonic()
        if now - self._unanswered_since.get(url, now) < _SILENT_SECONDS:
            return False
        self._unanswered_since.pop(url, None)
        return True

    def _rotated_urls(self, entrance: Endpoints) -> tuple[str, ...]:
        """Return the coordinator URLs in the order in which to try them."""
        now = time.monotonic()
        urls = tuple(url for url in entrance.urls if self._avoid_until.get(url, now) <= now) or entrance.urls
        first = self._rotation % len(urls)
        return urls[first:] + urls[:first]

    def _avoid(self, entrance: Endpoints, url: str) -> None:
        if entrance.workers or self._workers:
            listed = {worker: until for worker, until in self._avoid_until.items() if worker in entrance.urls}
            self._avoid_until = listed | {url: time.monotonic() + _AVOID_SECONDS}

    async def _watching(
        self, entrance: Endpoints, url: str, to_host: HostFinder | None = None
    ) -> AbstractAsyncContextManager[None]:
        """Detect a frozen server during a request. Only database mode fails over fast enough to benefit."""
        if not (entrance.workers or self._workers):
            return nullcontext()

        async def ping() -> None:
            import aiohttp

            try:
                async with await self._send(
                    entrance, "GET", url + ("/" if to_host is None else "/livez"), None, None, to_host
                ) as response:
                    await response.read()
            except (aiohttp.ClientError, ValueError) as error:
                raise TimeoutError from error

        if (session := await self._session(entrance)) not in self._silent:
            self._silent[session] = SilentServers()
        return self._silent[session].watching(url, ping)

    async def _send(
        self,
        entrance: Endpoints,
        method: str,
        url: str,
        query: Mapping[str, str] | None,
        data: bytes | None = None,
        to_host: HostFinder | None = None,
        read_timeout: float = 0,
    ) -> aiohttp.ClientResponse:
        import aiohttp

        token, tls = (entrance.token, entrance.tls) if to_host is None else to_host.credentials(url, entrance.token)
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        if to_host is not None and to_host.directory.hosts is not None:
            headers[CLUSTER_HEADER] = to_host.directory.hosts.cluster
        if to_host is not None and url.endswith("/v1/hosts"):
            headers["Connection"] = "close"  # a host serves a connection more cheaply if it has brought only posts
        session = await self._session(entrance)
        try:
            response = await session.request(
                method,
                url,
                params=query,
                data=io.BytesIO(data) if data and len(data) > _SMALL_BYTES else data,
                headers=headers,
                ssl=tls or True,
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(sock_connect=2, sock_read=read_timeout or WAIT_SECONDS + 5),
            )
        except AssertionError:
            # aiohttp repeats a GET whose connection has ended, even if closing the session has ended it.
            if session.closed:
                raise aiohttp.ServerDisconnectedError from None
            raise
        self._workers |= WORKERS_HEADER in response.headers
        if to_host is None and (advertised := response.headers.get("Cleancut-Coordinators")):
            self._advertised_urls = tuple(advertised.split(","))
        return response

    async def _refused_by_host(self, finder: HostFinder, url: str, response: aiohttp.ClientResponse) -> None:
        """Raise the host's error, or return if the request had no effect and should go to a coordinator."""
        if HOST_HEADER not in response.headers:
            raise ValueError(f"the response (HTTP status {response.status}) is not from a Cleancut participant")
        if response.status == 421:
            finder.directory.misdirected()
        elif response.status == 401:
            finder.directory.failed(url, time.monotonic(), probe=False)  # another cluster may have that port by now
        else:
            raise self._refusal(-1, url, response.status, await response.read())

    async def _list_hosts(self) -> tuple[Hosts, bool]:
        try:
            entrance = self._endpoints or await self._find()
        except ConfigError as error:
            raise Refused(NOT_REACHED, str(error)) from None
        plain = all(map(is_plain_loopback, entrance.urls))
        if self._hosts is not None:
            return await self._hosts(plain), plain
        for url in self._rotated_urls(entrance):
            with suppress(Refused):
                return await self._get_hosts(entrance, url, {"tls": str(int(not plain))}, _LIST_SECONDS), plain
            self._avoid(entrance, url)
        if entrance.workers:
            self._endpoints = None  # a deploy replaces them all
        raise Refused(NOT_REACHED, "no coordinator returned the list of hosts")

    async def _probe(self, url: str, agent: str) -> None:
        await self._get_hosts(
            self._endpoints or await self._find(), url, {"agent": agent}, _PROBE_SECONDS, self._finder
        )

    async def _get_hosts(
        self, entrance: Endpoints, url: str, query: Mapping[str, str], seconds: float, to_host: HostFinder | None = None
    ) -> Hosts:
        import aiohttp

        try:
            async with (
                asyncio.timeout(seconds),
                await self._send(entrance, "GET", f"{url}/v1/hosts", query, None, to_host) as response,
            ):
                if response.status == 404 and to_host is not None and HOST_HEADER in response.headers:
                    return Hosts(cluster="", hosts=())  # the agent has just left, and the host may have others
                if response.status != 200:
                    reason = response.headers.get("Cleancut-Refusal", "")[:200]
                    raise Refused(NOT_REACHED, f"{url} answers with HTTP status {response.status} {reason}".rstrip())
                return msgspec.json.decode(await response.read(), type=Hosts)
        except (TimeoutError, aiohttp.ClientError, ValueError, msgspec.DecodeError) as error:
            raise Refused(NOT_REACHED, f"{url}: {describe(error)}") from None

    def _refusal(self, rotation: int, name: str, status: int, answer: bytes) -> Refused | Overloaded:
        try:
            error = msgspec.json.decode(answer)["error"]
            code = str(error["code"])
            reason = str(error["message"])
        except msgspec.DecodeError, KeyError, TypeError:
            error = {}
            code = f"http-{status}"
            reason = f"the response of {name} (HTTP status {status}) is not from a Cleancut coordinator"
        if status >= 500:
            not_sent = status == 503 and code not in {"leader-unreachable", "ledger-unreachable", "http-503"}
            return self._failed(rotation, Refused(NOT_REACHED if not_sent else UNKNOWN_OUTCOME, reason))
        if self._patient and error.get("starting"):
            return self._failed(rotation, Refused(NOT_REACHED, reason))
        if status == 401:
            self._endpoints = None  # The folder may have been recreated with a new secret.
        self._set_failure(reason if code == "overloaded" else "")
        if code == "overloaded":
            return Overloaded(reason)
        return Refused(code, reason, problem=str(error.get("problem", "")), setting=str(error.get("setting", "")))

    def _set_failure(self, reason: str) -> None:
        """Record why an attempt has failed. The first failure after a success starts the clock of the warning."""
        if not self.last_failure:
            self._warn_at = asyncio.get_running_loop().time() + _WARN_AFTER_SECONDS
        self.last_failure = reason

    def _failed(self, rotation: int, error: Refused) -> Refused:
        is_overdue = self._warn_at is not None and asyncio.get_running_loop().time() > self._warn_at
        if self._patient and self.last_failure and is_overdue:
            self._warn_at = None
            log.warning("a client has waited for %g s and is still retrying: %s", _WARN_AFTER_SECONDS, error)
        self._set_failure(str(error))
        self._rotate(rotation)
        return error

    def _rotate(self, rotation: int) -> None:
        """Look up the coordinators again, and try the next one."""
        self._endpoints = None
        # Concurrent failures at one coordinator advance the rotation only once.
        if self._rotation == rotation:
            self._rotation += 1

    def _answered(self, rotation: int, count: int, leads: str | None) -> None:
        """Record a success. Try each coordinator once to find the leader, which saves a hop; a proxy may hide it."""
        self.last_failure = ""
        if leads == "1":
            self._hops = 0
        elif self._rotation == rotation and self._hops < count - 1 and not self._workers:
            self._rotation = rotation + 1
            self._hops += 1

    async def _session(self, entrance: Endpoints) -> aiohttp.ClientSession:
        key = os.getpid(), asyncio.get_running_loop()
        if key not in self._sessions:
            for other, (session, _) in list(self._sessions.items()):
                if other[0] == key[0] and other[1].is_closed():
                    self._sessions.pop(other, None)
                    self._silent.pop(session, None)
                    _OPEN.discard(session)
            owner = self._own_session(key, entrance)
            self._sessions[key] = await anext(owner), owner
        return self._sessions[key][0]

    async def _own_session(
        self, key: tuple[int, asyncio.AbstractEventLoop], entrance: Endpoints
    ) -> AsyncGenerator[aiohttp.ClientSession]:
        """Own a session. ``asyncio.run`` closes open generators, so a short-lived event loop leaks no sockets."""
        import aiohttp

        from participant.runtime.api.calling import connectors

        connect = entrance.connect
        connector = connectors.NetworkConnector() if connect is None else connectors.FolderConnector(connect)
        session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        _OPEN.add(session)
        try:
            yield session
        finally:
            _OPEN.discard(session)
            self._sessions.pop(key, None)
            if (silent := self._silent.pop(session, None)) is not None:
                await silent.close()
            await session.close()

    async def close(self) -> None:
        """Close the connections of this event loop."""
        if self._finder is not None:
            await self._finder.close()
        if kept := self._sessions.pop((os.getpid(), asyncio.get_running_loop()), None):
            await kept[1].aclose()


def _leave_to_parent() -> None:
    """Leak inherited sessions after a fork. Freeing them would remove their sockets from the parent's selector."""
    if _OPEN:
        import ctypes

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(tuple(_OPEN)))
        _OPEN.clear()


os.register_at_fork(after_in_child=_leave_to_parent)
