"""A worker's control connection. It looks for no leader: the worker's own coordinator reads in the database who that is."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

from participant.runtime.base.backoff import Backoff
from participant.runtime.network.connection.client import ControlClient, WebSocketDialer, problem_of
from protocol.control.embedded import Whereabouts
from protocol.errors import MalformedFrame, SnapshotError
from protocol.limits import LEAD_NS

if TYPE_CHECKING:
    import ssl

    from participant.runtime.network.connection.client import ControlSocket, Dialer

log = logging.getLogger("cleancut.participant.control")

_QUIET_SECONDS: Final = 2 * LEAD_NS / 1e9
"""A leader that is not reached for so long has not just ended, so people are told."""


class LeaderNews:
    """What a worker's coordinator has said last. Its participant and the stand-ins in it listen."""

    def __init__(self, tls: ssl.SSLContext | None = None, authority: str | None = None) -> None:
        self.tls, self.authority = tls, authority
        self.last = Whereabouts()
        self.urls: list[str] = []
        """Those of `last`. The list stays the same object, since the watchdog's thread reads it, too."""
        self._changed = asyncio.Event()

    def tell(self, news: Whereabouts) -> None:
        """From the coordinator."""
        self.last, self.urls[:] = news, news.urls
        self._changed.set()
        self._changed.clear()

    async def wait_other(self, known: Whereabouts) -> None:
        """Until somebody leads in another term, or the coordinator has failed."""
        while not self.last.failure and not (self.last.leader and self.last[:2] != known[:2]):
            await self._changed.wait()


class WorkerControl(ControlClient):
    of_workers = True

    def __init__(self, news: LeaderNews, token: str, dialer: Dialer | None = None) -> None:
        dialer = dialer or WebSocketDialer(token, news.tls)
        super().__init__(coordinators=news.urls, token=token, tls=news.tls, dialer=dialer)
        self._news, self.urls, self.authority = news, news.urls, news.authority

    @property
    def unready(self) -> tuple[str, ...]:
        """See `Whereabouts.unready`."""
        return self._news.last.unready

    def beside(self, token: str) -> WorkerControl:
        """Another connection, for a stand-in."""
        return WorkerControl(self._news, token)

    async def _stay_connected(self) -> None:
        known = Whereabouts()
        async with self._dialer:
            await self._news.wait_other(known)
            while (known := self._news.last).failure is None:
                talking = self._tasks.spawn(self._stay_with(known.leader), name="control")
                await self._news.wait_other(known)
                if talking.done():
                    return
                was_bound = self._bound
                talking.cancel()
                await asyncio.wait({talking})
                if was_bound:
                    self._lost("another term has begun")
                await self._news.wait_other(Whereabouts())
            self._end(known.failure)

    async def _stay_with(self, url: str) -> None:
        backoff, clock = Backoff(first=0.05, most=0.5), asyncio.get_running_loop().time
        quiet_until, said = clock() + _QUIET_SECONDS, ""
        while self._listener is not None:
            connections, problem = (
                self._counts["connections"],
                "it has lost its lease, and the database names no other yet",
            )
            advice = ""
            try:
                await self._talk(url)
            except (OSError, MalformedFrame) as error:
                problem, advice = (
                    problem_of(error),
                    ". Workers must reach each other: see listen=, advertise= and http=",
                )
            except SnapshotError as error:
                self._end(error)
                return
            if self._counts["connections"] > connections:
                backoff.reset()
                quiet_until, said = clock() + _QUIET_SECONDS, ""
                self._lost(problem)
            elif clock() > quiet_until and problem != said:
                said = problem
                log.warning("the leader at %s: %s; trying on%s", url, problem, advice)
            await asyncio.sleep(backoff.next())

    async def _hang_up(self, socket: ControlSocket) -> None:
        """A leader that is frozen does not answer a goodbye, and the next one must not wait for that."""
        if self._listener is None:
            await super()._hang_up(socket)
        else:
            self._tasks.spawn(super()._hang_up(socket), name="control goodbye")
