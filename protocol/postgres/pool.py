"""A few connections that threads share. It does not wait for a server that is away: its callers know how long they can."""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from protocol.errors import ConfigError, StoreError
from protocol.limits import SPARE_CONNECTION_SECONDS
from protocol.postgres.statements import STANDBY
from protocol.system.disk_space import SERVER_AWAY

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from protocol.postgres.connection import Connection
    from protocol.postgres.own_schema import Survey

_ERRNO_NAMES: Final = {"53100": "ENOSPC", "XX001": "EIO"}
"""By SQLSTATE: the server's disk is full, or a page is damaged."""
IN_RECOVERY: Final = "SELECT pg_is_in_recovery()"


class Pool:
    """Connects when it is used. All methods block, and raise `StoreError`, which has no password.

    Args:
        url: In any spelling.
        setting: Where the URL comes from, for messages.
        tables: Those that the role needs, for messages.
        size: The most connections.
        reads_only: A standby will do.

    Raises:
        ConfigError: The URL is wrong, or psycopg is not installed.
    """

    def __init__(
        self,
        url: str,
        *,
        setting: str = "database",
        tables: Sequence[str] = (),
        size: int = 1,
        reads_only: bool = False,
    ) -> None:
        made = [connection_to(url, setting=setting, tables=tables) for _ in range(size)]
        self.where = made[0].where
        self._reads_only, self._closed = reads_only, False
        self._idle = deque((each, 0.0) for each in made)
        """With the time of the last use. The one that was used last comes last."""
        self._free = threading.Condition()
        weakref.finalize(self, _close_idle, self._idle, self._free, os.getpid())

    def run(self, statement: str, /, **values: object) -> list[tuple[Any, ...]]:
        """The rows of a statement that may run twice."""
        with self._borrowed() as connection:
            return self._repeating(connection, statement, values)

    def run_once(self, statement: str, /, **values: object) -> list[tuple[Any, ...]]:
        """As `run`, but it is sent only once. So after a success no earlier attempt can still arrive."""
        with self._borrowed() as connection:
            self._repeating(connection, IN_RECOVERY, {})
            return connection.execute(statement, values)

    def survey(self) -> Survey | None:
        """Which schemas have Cleancut's tables. None if the URL names the schema."""
        with self._borrowed() as connection:
            self._repeating(connection, IN_RECOVERY, {})
            return connection.survey

    def close(self) -> None:
        """Disconnect for good. It does not wait for statements that are under way."""
        self._closed = True
        _close_idle(self._idle, self._free, os.getpid())

    def _repeating(self, connection: Connection, statement: str, values: dict[str, object]) -> list[tuple[Any, ...]]:
        if connection.is_open:
            try:
                return connection.execute(statement, values)
            except connection.error as error:
                if not connection.explain(error)[1]:
                    raise
                connection.close()  # a server or pooler may have closed it while it was idle
        connection.open()
        if not self._reads_only and connection.execute(IN_RECOVERY, {})[0][0]:
            raise StoreError("open", self.where, STANDBY, errno_name=SERVER_AWAY, definite=False)
        return connection.execute(statement, values)

    @contextmanager
    def _borrowed(self) -> Iterator[Connection]:
        with self._free:
            self._free.wait_for(lambda: self._idle)
            connection, _ = self._idle.pop()
            for spare, used in self._idle:
                if time.monotonic() - used > SPARE_CONNECTION_SECONDS:
                    spare.close()
        is_sound = False
        try:
            if self._closed:
                raise StoreError("open", self.where, "the connection is closed")
            yield connection
            is_sound = True
        except connection.error as error:
            reason, _, is_away = connection.explain(error)
            name = _ERRNO_NAMES.get(getattr(error, "sqlstate", ""), SERVER_AWAY if is_away else None)
            raise StoreError("open", self.where, reason, errno_name=name, definite=False) from None
        finally:
            with self._free:
                if self._closed or not is_sound:
                    connection.close()
                self._idle.append((connection, time.monotonic()))
                self._free.notify()


def _close_idle(idle: deque[tuple[Connection, float]], lock: threading.Condition, owner: int) -> None:
    if os.getpid() == owner:  # a forked child would end its parent's sessions
        with lock:
            for connection, _ in idle:
                connection.close()


def connection_to(url: str, *, setting: str, tables: Sequence[str]) -> Connection:
    """A connection that is not open yet. psycopg is imported here, so that the simulator runs all the rest without it."""
    try:
        from protocol.postgres.connection import Connection
    except ImportError as error:
        raise ConfigError(setting, f"PostgreSQL needs psycopg ({error}): pip install 'cleancut[postgres]'") from None
    return Connection(url, setting=setting, tables=tables)
