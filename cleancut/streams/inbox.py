"""A PostgreSQL table into which applications insert messages within their own transactions.

Rows are deleted when they are durable input. There is no position to remember, so a transaction that commits late, with
a lower id than rows that were already read, is not missed.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import uuid
from collections.abc import Callable
from typing import Any, Final

from cleancut.streams.base import Queue, QueueSource, checked_route
from cleancut.streams.credentials import passwords_in
from cleancut.streams.libraries import require_library
from cleancut.streams.records import READ_BYTES_MAX, Record, Route, to_bytes
from participant.agents.messaging.messages import MessageRegistry
from participant.agents.messaging.outgoing import Encoded
from participant.sinks.threads import OwnThread
from participant.sources import SourceHost
from protocol.errors import ConfigError, LimitExceeded
from protocol.ids import agent_id
from protocol.limits import KIB, MESSAGE_BYTES_MAX
from protocol.postgres_url import parse_connection_string, read_database

_POLL_SECONDS: Final = 0.1
"""Polling works through connection poolers, and NOTIFY would serialize the application's commits."""
_ROW_BYTES_MAX: Final = MESSAGE_BYTES_MAX - 4 * KIB
"""Leaves room for the envelope."""
_CREATE: Final = """
CREATE TABLE IF NOT EXISTS {table} (
    source text NOT NULL,
    id bigint GENERATED ALWAYS AS IDENTITY,
    token text NOT NULL DEFAULT gen_random_uuid() CHECK (token <> ''),
    key text,
    value bytea,
    type text,
    version integer,
    PRIMARY KEY (source, id)
)"""
_INSERT: Final = """
INSERT INTO {table} (source, token, key, value, type, version)
VALUES (:source, :token, :key, :value, :type, :version)"""
_SELECT: Final = """
SELECT id, token, key, value, type, version FROM (
    SELECT *, sum(octet_length(value)) OVER (ORDER BY id ROWS UNBOUNDED PRECEDING EXCLUDE CURRENT ROW) AS before
    FROM (SELECT * FROM {table} WHERE source = %s ORDER BY id LIMIT 256) AS oldest
) AS sized WHERE coalesce(before, 0) < %s ORDER BY id"""
_DELETE: Final = "DELETE FROM {table} WHERE source = %s AND id = ANY(%s)"
_COUNT: Final = "SELECT count(*) FROM {table} WHERE source = %s"


class PostgresInbox(QueueSource):
    """Delivers a message if and only if the transaction that enqueued it commits. No worker need be running then.

    Args:
        name: The source's name. Several inboxes can share a table.
        url: The application's database.
        route: As for `LogSource`, if rows hold raw keys and values. By default, they hold an agent and its message.
        table: ``name`` or ``schema.name``. It is created if it is missing.
        reroute: As for `LogSource`.
        in_fork: As for `LogSource`.
    """

    def __init__(
        self,
        name: str,
        url: str,
        *,
        route: Route | None = None,
        table: str = "cleancut_inbox",
        reroute: bool = False,
        in_fork: str = "",
    ) -> None:
        require_library("psycopg", "postgres", "PostgresInbox")
        super().__init__(name, route=self._route, reroute=reroute, in_fork=in_fork, secrets=passwords_in(url))
        self._route_raw = None if route is None else checked_route(route)
        self._url = read_database("url", url.strip())
        schema = parse_connection_string(self._url).schema
        if schema and "." not in table:
            table = f"{schema}.{table}"
        if not re.fullmatch(r"(\w{1,63}\.)?\w{1,63}", table, re.ASCII):
            raise ConfigError("table", f"must be name or schema.name, of letters, digits and '_'; got {table!r}")
        self._table = ".".join(f'"{part}"' for part in table.split("."))
        self._has_table = False
        self._registry = MessageRegistry.of_agents((), ())

    def enqueue(self, connection: Any, agent: str, message: object, *, token: str = "") -> None:  # noqa: ANN401 - several libraries' types
        """Insert a message in the connection's current transaction, which the caller commits.

        Args:
            connection: A connection or cursor of psycopg, or a connection or session of SQLAlchemy.
            agent: ``kind/name``. With ``route=``, this is the record's key.
            message: With ``route=``, this is the record's value: bytes, text, or anything else as JSON.
            token: An idempotency key, for an application that may repeat a committed transaction.
        """
        if _is_async(connection):
            raise TypeError("this connection is asynchronous: write `await inbox.enqueue_async(...)`")
        statement = self._statement(connection)
        row = self._row(agent, message, token)
        self.create_table()
        connection.execute(statement, row)

    async def enqueue_async(self, connection: Any, agent: str, message: object, *, token: str = "") -> None:  # noqa: ANN401 - as above
        """As `enqueue`, with an asynchronous connection, cursor or session."""
        statement = self._statement(connection)
        if not _is_async(connection):
            raise TypeError("this connection is not asynchronous: write `inbox.enqueue(...)`")
        row = self._row(agent, message, token)
        if not self._has_table:
            await asyncio.to_thread(self.create_table)
        await connection.execute(statement, row)

    def create_table(self) -> None:
        """Create the table if it is missing. This uses its own connection, so no application transaction locks it."""
        if not self._has_table:
            self._open().close()

    def _statement(self, connection: object) -> object:
        if not hasattr(connection, "execute"):
            raise TypeError(f"pass the connection or session of your transaction, got a {type(connection).__name__}")
        statement = _INSERT.format(table=self._table)
        if any(cls.__module__.startswith("sqlalchemy.") for cls in type(connection).__mro__):
            from sqlalchemy import text

            return text(statement)
        return re.sub(r":(\w+)", r"%(\1)s", statement)

    def _row(self, agent: str, message: object, token: str) -> dict[str, object]:
        row: dict[str, object] = {"source": self.name, "token": str(token or uuid.uuid4().hex), "key": agent}
        if self._route_raw is None:
            agent_id(agent)
            row["type"], row["version"], value = self._registry.encode(message)
        else:
            row["type"] = row["version"] = None
            value = to_bytes(message)
        if len(value) > _ROW_BYTES_MAX:
            raise LimitExceeded(f"a message of {len(value)} bytes exceeds {_ROW_BYTES_MAX}: enqueue a reference to it")
        return row | {"value": value}

    def _route(self, record: Record) -> tuple[str, object] | None:
        if name := record.headers.get("type"):
            version = int(record.headers["version"] or 1)
            return (record.key or b"").decode(), Encoded(name.decode(), version, record.value or b"")
        if self._route_raw is None:
            raise ValueError(f"this row holds a raw value: give the inbox {self.name} a route=")
        return self._route_raw(record)

    def _open(self) -> Any:  # noqa: ANN401 - psycopg is optional
        import psycopg

        from protocol.postgres.connector import Connector

        try:
            connection = Connector(self._url, "url", sets_schema=False).connect(autocommit=True)
        except (psycopg.Error, ConfigError) as error:
            raise ConnectionError(self.redactor.describe(error)) from None
        try:
            # Even with IF NOT EXISTS, creating needs a privilege, and two processes can collide.
            if connection.execute("SELECT to_regclass(%s)", (self._table,)).fetchone() == (None,):
                with connection.transaction():
                    connection.execute("SELECT pg_advisory_xact_lock(hashtext(%s))", (self._table,))
                    connection.execute(_CREATE.format(table=self._table))
        except BaseException:
            connection.close()
            raise
        self._has_table = True
        return connection

    async def connect(self, host: SourceHost) -> Queue:
        return _Rows(self._open, self._table, self.name)


def _is_async(connection: object) -> bool:
    return inspect.iscoroutinefunction(getattr(connection, "execute", None))


class _Rows:
    def __init__(self, connect: Callable[[], Any], table: str, source: str) -> None:
        self._connect = connect
        self._connection: Any = None
        self._table = table
        self._source = source
        self._thread = OwnThread(f"source {source}")
        self._unacknowledged: list[int] = []

    async def _query(self, statement: str, *arguments: object) -> list[Any]:
        def run() -> list[Any]:
            if self._connection is None:
                self._connection = self._connect()
            cursor = self._connection.execute(statement.format(table=self._table), (self._source, *arguments))
            return list(cursor) if cursor.description else []

        return await self._thread.run(run)

    async def receive(self) -> list[Record]:
        rows = await self._query(_SELECT, READ_BYTES_MAX)
        if not rows:
            await asyncio.sleep(_POLL_SECONDS)
        self._unacknowledged = [row[0] for row in rows]
        records = []
        for _, token, key, value, name, version in rows:
            headers = {"type": name.encode(), "version": b"%d" % max(1, version or 1)} if name else {}
            records.append(Record(None if key is None else key.encode(), value, position=token, headers=headers))
        return records

    async def acknowledge(self, count: int) -> None:
        await self._query(_DELETE, self._unacknowledged[:count])
        del self._unacknowledged[:count]

    async def lag(self) -> int:
        ((count,),) = await self._query(_COUNT)
        return int(count)

    async def close(self) -> None:
        await self._thread.run(self._disconnect)
        self._thread.close()

    def _disconnect(self) -> None:
        if self._connection is not None:
            self._connection.close()
