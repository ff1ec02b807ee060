"""Finds the workers of ``Client(database=)``. The database is asked at the first request and after a failure.

No connection stays open, so a client takes none from the server, and survives a fork.
"""

from __future__ import annotations

import asyncio
import os
import threading
import time
from concurrent.futures import Future
from contextlib import closing
from functools import partial
from typing import Final

from participant.runtime.api.calling.api_link import NOT_REACHED, Entrance
from protocol.errors import ConfigError, Refused, StoreError
from protocol.limits import LEAD_BEAT_NS
from protocol.postgres.cluster import TABLES, read_cluster
from protocol.postgres.pool import Pool
from protocol.system.disk_space import SERVER_AWAY

_FRESH_SECONDS: Final = LEAD_BEAT_NS / 1e9
"""All callers within so long share one answer. After a worker's end there may be thousands."""
_ANSWER_SECONDS: Final = 2.0
"""A caller then looks at its own time limit. The question goes on."""


class DatabaseEntrance:
    """Any event loop of any process may use it. Raises `ConfigError` if the URL is wrong."""

    def __init__(self, url: str, setting: str) -> None:
        self._setting, self._connect = setting, partial(Pool, url, setting=setting, tables=TABLES)
        self._where = self._connect().where
        self._asked: dict[int, Future[Entrance | Exception]] = {}
        """By process."""
        self._fresh_until = 0.0
        self._last: Entrance | None = None

    async def find(self) -> Entrance:
        """Raises `Refused` with `NOT_REACHED` if it is worth waiting, and else `ConfigError`."""
        asked = self._asked.get(os.getpid())
        if asked is None or (asked.done() and time.monotonic() > self._fresh_until):
            asked = self._asked[os.getpid()] = Future()
            asked.set_running_or_notify_cancel()
            threading.Thread(target=self._ask, args=(asked,), name="cleancut-find", daemon=True).start()
        try:
            async with asyncio.timeout(_ANSWER_SECONDS):
                found = await asyncio.wrap_future(asked)
        except TimeoutError:
            found = StoreError("open", self._where, "it does not answer", errno_name=SERVER_AWAY)
        if isinstance(found, Entrance):
            return found
        if not isinstance(found, StoreError):
            raise found.with_traceback(None)
        if found.errno_name != SERVER_AWAY:
            raise ConfigError(self._setting, str(found))
        if self._last is None:
            raise Refused(NOT_REACHED, str(found))
        return self._last  # the workers may still reach the database

    def _ask(self, asked: Future[Entrance | Exception]) -> None:
        found: Entrance | Exception
        try:
            found = self._last = self._read()
        except Exception as error:  # noqa: BLE001 - the callers raise it
            found = error
        self._fresh_until = time.monotonic() + _FRESH_SECONDS
        asked.set_result(found)

    def _read(self) -> Entrance:
        with closing(self._connect()) as pool:
            cluster = read_cluster(pool)
        if cluster is None:
            raise Refused(NOT_REACHED, f"no worker has begun in {self._where} yet")
        if not cluster.urls:
            raise Refused(NOT_REACHED, f"no worker of {self._where} runs")
        token, last = cluster.keys.token("operator"), self._last
        # Open connections are used again only with the same TLS settings.
        return Entrance(cluster.urls, token, last.tls if last is not None and last.token == token else cluster.trust())
