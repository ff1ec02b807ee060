"""The way to the coordinators' HTTP API: finds one that answers, prefers the leader, and asks again where that is safe.

Whatever a client or a participant asks about an agent elsewhere goes through `ApiLink.open`.
"""

from __future__ import annotations

import asyncio
import io
import logging
import os
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from protocol.errors import Overloaded, Refused, describe
from protocol.streams import Pace

if TYPE_CHECKING:
    import socket
    import ssl
    from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping

    import aiohttp

log = logging.getLogger("cleancut.client")

WAIT_SECONDS: Final = 10
"""One wait. Soon after it a coordinator that has gone silent is given up, and the next one is asked."""
NOT_REACHED: Final = "not-reached"
UNKNOWN_OUTCOME: Final = "unknown-outcome"
_PAUSE_SECONDS: Final = 0.2
_QUIET_SECONDS: Final = 10.0
"""A client's trouble goes into the log when it has lasted so long. An election and most restarts take less."""
_HOSTS_COME_SECONDS: Final = 10.0
"""A client that has seen a cluster start waits so long after the first participant for the one that it needs."""
_OPEN: Final[set[aiohttp.ClientSession]] = set()
"""Sessions stay here until they are closed. So a link that nobody has any more is closed in order, by its loop."""


class Entrance(NamedTuple):
    """Where the API is, and how to be let in."""

    urls: tuple[str, ...]
    """``http://host:port`` of each coordinator."""
    token: str
    tls: ssl.SSLContext | None = None
    connect: Callable[[], socket.socket] | None = None
    """Connects to the socket in a program's folder, in place of TCP."""
    name: str = ""
    """What people call the other end of that socket."""


class ApiLink:
    """Any event loop of any process may use it. Each has connections of its own.

    Args:
        find: Called before the first request, and again after a failure. It may raise `Refused` with `NOT_REACHED`.
        patient: Also wait while the cluster is overloaded, or its participants are still to come.
    """

    def __init__(self, find: Callable[[], Entrance], *, patient: bool = False) -> None:
        self._find = find
        self._patient = patient
        self._entrance: Entrance | None = None
        self._turn = self._hops = 0
        self._pace = Pace()
        self._sessions: dict[tuple[int, asyncio.AbstractEventLoop], tuple[aiohttp.ClientSession, Any]] = {}
        """By process and loop."""
        self.trouble = ""
        """Why the last request has failed; "": it has not."""
        self._warn_at: float | None = None

    async def ask(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: Mapping[str, object] | None = None,
        repeatable: bool = True,
        seconds: float | None = 0,
    ) -> dict[str, Any]:
        """The answer to a request, which is tried for so many seconds. None: without a limit.

        Unless it is `repeatable`, it is sent again only if it cannot have arrived.

        Raises:
            Refused: With the API's code, `NOT_REACHED` or `UNKNOWN_OUTCOME`.
            Overloaded: Nothing has happened.
        """
        loop, unsure = asyncio.get_running_loop(), False
        end = None if seconds is None else loop.time() + seconds
        hosts_come_until = 0.0
        while True:
            try:
                async with self.open(method, path, query=query, body=body) as response:
                    return dict(await response.json())
            except (Overloaded, Refused) as error:
                code = getattr(error, "code", NOT_REACHED if self._patient else "")
                unsure |= code == UNKNOWN_OUTCOME
                if code in {NOT_REACHED, UNKNOWN_OUTCOME}:
                    hosts_come_until = loop.time() + _HOSTS_COME_SECONDS * self._patient
                elif code != "no-agent" or loop.time() >= hosts_come_until:
                    raise
                if (unsure and not repeatable) or (end is not None and loop.time() >= end):
                    raise (Refused(UNKNOWN_OUTCOME, str(error)) if unsure else error) from None
            await self.pause()

    async def pause(self) -> None:
        """Wait before another attempt. Hundreds of callers that try again must not keep a new leader from its work."""
        await asyncio.sleep(_PAUSE_SECONDS + self._pace.wait(asyncio.get_running_loop().time()))

    @asynccontextmanager
    async def open(
        self, method: str, path: str, *, query: Mapping[str, str] | None, body: Mapping[str, object] | None = None
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        """One attempt, at one coordinator. It raises as `ask` does, also while the answer is read."""
        import aiohttp

        try:
            entrance = self._entrance = self._entrance or self._find()
        except Refused as error:
            raise self._failed(self._turn, error) from None
        turn = self._turn
        url = entrance.urls[turn % len(entrance.urls)]
        name = entrance.name or f"coordinator {url.partition('//')[2]}"
        try:
            async with (await self._session(entrance)).request(
                method,
                f"{url}/v1/{path}",
                params=query,
                data=None if body is None else io.BytesIO(msgspec.json.encode(body)),
                headers={"Authorization": f"Bearer {entrance.token}", "Content-Type": "application/json"},
                ssl=entrance.tls or True,
                allow_redirects=False,
            ) as response:
                if response.status >= 300:
                    raise self._refusal(turn, name, response.status, await response.read())
                self._answered(turn, len(entrance.urls), response.headers.get("Cleancut-Leader"))
                yield response
        except aiohttp.ClientConnectorCertificateError as error:
            why = f"{name} has a certificate that is not trusted ({error.certificate_error}): is ca_file the cluster's?"
            raise self._failed(turn, Refused(NOT_REACHED, why)) from None
        except (TimeoutError, aiohttp.ClientError, ValueError) as error:
            not_sent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError | _NoProgram)
            why = f"{name} {error}" if isinstance(error, _NoProgram) else f"{name}: {describe(error)}"
            raise self._failed(turn, Refused(NOT_REACHED if not_sent else UNKNOWN_OUTCOME, why)) from None

    def _refusal(self, turn: int, name: str, status: int, answer: bytes) -> Refused | Overloaded:
        try:
            error = msgspec.json.decode(answer)["error"]
            code, reason = str(error["code"]), str(error["message"])
        except (msgspec.DecodeError, KeyError, TypeError):
            error, code = {}, f"http-{status}"
            reason = f"{name} answers with HTTP status {status}, and not as a coordinator does"
        if status >= 500:
            not_sent = status == 503 and code not in {"leader-unreachable", "ledger-unreachable", "http-503"}
            return self._failed(turn, Refused(NOT_REACHED if not_sent else UNKNOWN_OUTCOME, reason))
        if self._patient and error.get("starting"):
            return self._failed(turn, Refused(NOT_REACHED, reason))
        if status == 401:
            self._entrance = None  # a folder may have been made anew
        self.trouble = reason if code == "overloaded" else ""
        return Overloaded(reason) if code == "overloaded" else Refused(code, reason)

    def _failed(self, turn: int, error: Refused) -> Refused:
        now = asyncio.get_running_loop().time()
        if not self.trouble:
            self._warn_at = now + _QUIET_SECONDS
        elif self._patient and self._warn_at is not None and now > self._warn_at:
            self._warn_at = None
            log.warning("a client has waited for %g s, and goes on trying: %s", _QUIET_SECONDS, error)
        self.trouble, self._entrance = str(error), None
        self._turn += self._turn == turn
        return error

    def _answered(self, turn: int, count: int, leads: str | None) -> None:
        """The leader saves a hop, so each coordinator is tried once. It may not be among them, as behind a proxy."""
        self.trouble = ""
        if leads == "1":
            self._hops = 0
        elif self._turn == turn and self._hops < count - 1:
            self._turn, self._hops = turn + 1, self._hops + 1

    async def _session(self, entrance: Entrance) -> aiohttp.ClientSession:
        key = os.getpid(), asyncio.get_running_loop()
        if key not in self._sessions:
            for other, (session, _) in list(self._sessions.items()):
                if other[0] == key[0] and other[1].is_closed():
                    self._sessions.pop(other, None)
                    _OPEN.discard(session)
            keeper = self._keep(key, entrance)
            self._sessions[key] = await anext(keeper), keeper
        return self._sessions[key][0]

    async def _keep(
        self, key: tuple[int, asyncio.AbstractEventLoop], entrance: Entrance
    ) -> AsyncGenerator[aiohttp.ClientSession, None]:
        """``asyncio.run`` closes open generators. So a loop that a web server makes for one request leaves no socket."""
        import aiohttp

        # Each waiting call and each stream has a connection. With a limit, they would hold up the calls that end them.
        session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0) if entrance.connect is None else _connector(entrance.connect),
            timeout=aiohttp.ClientTimeout(sock_connect=2, sock_read=WAIT_SECONDS + 5),
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        _OPEN.add(session)
        try:
            yield session
        finally:
            _OPEN.discard(session)
            self._sessions.pop(key, None)
            await session.close()

    async def close(self) -> None:
        """Close the connections of this event loop."""
        if kept := self._sessions.pop((os.getpid(), asyncio.get_running_loop()), None):
            await kept[1].aclose()


def _leave_to_parent() -> None:
    """A child that freed its parent's sessions, even at its exit, would take their sockets out of the parent's selector."""
    if _OPEN:
        import ctypes

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(tuple(_OPEN)))
        _OPEN.clear()


os.register_at_fork(after_in_child=_leave_to_parent)


class _NoProgram(ValueError):
    """Nobody takes a connection at the socket in a folder."""


def _connector(connect: Callable[[], socket.socket]) -> aiohttp.BaseConnector:
    import aiohttp

    class FolderConnector(aiohttp.BaseConnector):
        """The path of a folder may be too long for the connector that aiohttp has for Unix sockets."""

        async def _create_connection(self, *_: object, **__: object) -> Any:  # noqa: ANN401 - aiohttp's own class
            try:
                connected = connect()
            except (FileNotFoundError, ConnectionRefusedError):
                raise _NoProgram("does not run") from None
            except OSError as error:
                raise _NoProgram(f"takes no connection: {describe(error)}") from None
            return (await self._loop.create_unix_connection(self._factory, sock=connected))[1]

    return FolderConnector(limit=0)
