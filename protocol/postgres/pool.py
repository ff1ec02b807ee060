"""A small thread-safe connection pool. It does not wait out server outages; callers apply their own deadlines."""

from __future__ import annotations

import os
import threading
import time
import weakref
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from protocol.advice import install_command
from protocol.errors import ConfigError, StoreError
from protocol.limits import SPARE_CONNECTION_SECONDS
from protocol.postgres.statements import STANDBY
from protocol.system.disk_space import SERVER_UNAVAILABLE

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from protocol.postgres.connection import Connection
    from protocol.postgres.own_schema import Survey

_ERRNO_NAMES: Final = {"53100": "ENOSPC", "XX001": "EIO"}
"""By SQLSTATE: the server's disk is full, or a page is damaged."""
IN_RECOVERY: Final = "SELECT pg_is_in_recovery()"


class Pool:
    """Connects lazily. All methods block and raise `StoreError`, with the password redacted.

    Args:
        url: The database, in any supported notation.
        setting: Where the URL comes from, for messages.
        tables: Those that the role needs, for messages.
        size: Maximum number of connections.
        reads_only: Allow connecting to a standby.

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
        connections = [connection_to(url, setting=setting, tables=tables) for _ in range(size)]
        self.where = connections[0].where
        self._reads_only = reads_only
        self._closed = False
        self._idle = deque((connection, 0.0) for connection in connections)
        """Idle connections with their last use time, most recently used last."""
        self._free = threading.Condition()
        weakref.finalize(self, _close_idle, self._idle, self._free, os.getpid())

    def run(self, statement: str, /, **values: object) -> list[tuple[Any, ...]]:
        """Run an idempotent statement and return its rows. It is retried once if the connection was stale."""
        with self._borrowed() as connection:
            return self._execute_with_retry(connection, statement, values)

    def run_once(self, statement: str, /, **values: object) -> list[tuple[Any, ...]]:
        """As `run`, but it is sent only once. So after a success no earlier attempt can still arrive."""
        with self._borrowed() as connection:
            self._execute_with_retry(connection, IN_RECOVERY, {})
            return connection.execute(statement, values)

    def survey(self) -> Survey | None:
        """Which schemas have Cleancut's tables. None if the URL names the schema."""
        with self._borrowed() as connection:
            self._execute_with_retry(connection, IN_RECOVERY, {})
            return connection.survey

    def close(self) -> None:
        """Close the pool permanently, without waiting for running statements."""
        self._closed = True
        _close_idle(self._idle, self._free, os.getpid())

    def _execute_with_retry(
        self, connection: Connection, statement: str, values: dict[str, object]
    ) -> list[tuple[Any, ...]]:
        if connection.is_open:
            try:
                return connection.execute(statement, values)
            except connection.error as error:
                if not connection.explain(error)[1]:
                    raise
                connection.close()  # a server or pooler may have closed it while it was idle
        connection.open()
        if not self._reads_only and connection.execute(IN_RECOVERY, {})[0][0]:
            raise StoreError("open", self.where, STANDBY, errno_name=SERVER_UNAVAILABLE, definite=False)
        return connection.execute(statement, values)

    @contextmanager
    def _borrowed(self) -> Iterator[Connection]:
        with self._free:
            self._free.wait_for(lambda: self._idle)
            connection, _ = self._idle.pop()
            for spare, used in self._idle:
                if time.monotonic() - used > SPARE_CONNECTION_SECONDS:
                    spare.close()
        succeeded = False
        try:
            if self._closed:
                raise StoreError("open", self.where, "the connection is closed")
            yield connection
            succeeded = True
        except connection.error as error:
            reason, _, is_outage = connection.explain(error)
            name = _ERRNO_NAMES.get(getattr(error, "sqlstate", ""), SERVER_UNAVAILABLE if is_outage else None)
            raise StoreError("open", self.where, reason, errno_name=name, definite=False) from None
        finally:
            with self._free:
                if self._closed or not succeeded:
                    connection.close()
                self._idle.append((connection, time.monotonic()))
                self._free.notify()


def _close_idle(idle: deque[tuple[Connection, float]], lock: threading.Condition, owner: int) -> None:
    if os.getpid() == owner:  # a forked child would end its parent's sessions
        with lock:
            for connection, _ in idle:
                connection.close()


def connection_to(url: str, *, setting: str, tables: Sequence[str]) -> Connection:
    """Create an unopened connection. psycopg is imported lazily, so that the simulator runs without it."""
    try:
        from protocol.postgres.connection import Connection
    except ImportError as error:
        raise ConfigError(setting, f"PostgreSQL needs psycopg ({error}): {install_command('postgres')}") from None
    return Connection(url, setting=setting, tables=tables)
