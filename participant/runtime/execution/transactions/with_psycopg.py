"""Transactions with psycopg, on a URL or a pool from ``psycopg_pool``."""

# ruff: noqa: ANN401 - from an optional library

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, Final

from participant.runtime.execution.transactions.databases import Database, Slots, Transaction, resolved

_CONNECTIONS_MAX: Final = 10
"""For a bare URL. Hundreds of steps may run at once, and PostgreSQL accepts 100 connections by default."""
_PARAMETER: Final = re.compile(r":(\w+)")


class _Transaction(Transaction):
    async def execute(self, statement: str, **parameters: object) -> Any:
        from psycopg.rows import tuple_row

        cursor = self.handle.cursor(row_factory=tuple_row)
        return await resolved(cursor.execute(_PARAMETER.sub(r"%(\1)s", statement), parameters))


class _Connection(Database):
    @asynccontextmanager
    async def begin(self) -> AsyncIterator[Transaction]:
        async with AsyncExitStack() as stack:
            await self._enter(stack, self._target.transaction())  # psycopg refuses a commit inside it
            yield _Transaction(self._target)


class PsycopgDatabase(Database):
    """A URL or a pool."""

    def __init__(self, target: Any, *, is_async: bool) -> None:
        super().__init__(target, is_async=is_async)
        self._slots = Slots(_CONNECTIONS_MAX)

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[Transaction]:
        async with self.connected() as connection, connection.begin() as transaction:
            yield transaction

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[Database]:
        from protocol.postgres.connector import Connector

        async with AsyncExitStack() as stack:
            if isinstance(self._target, str):
                await self._enter(stack, self._slots.one(is_async=self.is_async))
                connector = Connector(self._target, "transaction")
                manager = await connector.connect_async() if self.is_async else connector.connect()
            else:
                manager = self._target.connection()
            yield _Connection(await self._enter(stack, manager), is_async=self.is_async)
