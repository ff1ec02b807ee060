"""One interface to an application's database, for SQLAlchemy and psycopg.

The interface is async, so that its users need no second, blocking version. A blocking database never suspends, and
`run_blocking` drives such a coroutine in the calling thread.
"""

from __future__ import annotations

import asyncio
import inspect
import re
import threading
from abc import ABC, abstractmethod
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar
from weakref import WeakKeyDictionary

from protocol.errors import ConfigError, LocalProtocolError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine

T = TypeVar("T")

_CONNECTIONS_MAX: Final = 10
"""For a bare URL. Hundreds of steps may run at once, and PostgreSQL accepts 100 connections by default."""
_PARAMETER: Final = re.compile(r":(\w+)")


class Transaction(NamedTuple):
    """An open transaction."""

    handle: Any
    """The connection or session that the user's function gets."""
    execute: Callable[..., Awaitable[Any]]
    """Runs a statement with ``:name`` parameters, and returns its cursor."""
    is_sqlite: bool = False

    async def column(self, statement: str, **parameters: object) -> list[Any]:
        """Run a statement that returns one column."""
        cursor = await self.execute(statement, **parameters)
        return [row[0] for row in await resolved(cursor.fetchall())]


class Database(ABC):
    """`target` is what the user has passed to ``@transaction``."""

    def __init__(self, target: Any, *, is_async: bool) -> None:  # noqa: ANN401 - from an optional library
        self._target = target
        self.is_async = is_async

    @abstractmethod
    def begin(self) -> AbstractAsyncContextManager[Transaction]:
        """Open a transaction, which commits unless its block raises."""

    async def _enter(self, stack: AsyncExitStack, manager: Any) -> Any:  # noqa: ANN401 - from an optional library
        return await stack.enter_async_context(manager) if self.is_async else stack.enter_context(manager)


class _SqlAlchemy(Database):
    """An engine, or a factory of sessions."""

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[Transaction]:
        from sqlalchemy import event, text

        async with AsyncExitStack() as stack:
            handle = await self._enter(stack, self._target.begin())
            is_session = hasattr(handle, "flush")
            connection = await resolved(handle.connection()) if is_session else handle
            plain = connection.sync_connection if self.is_async else connection
            if plain.dialect.name not in {"postgresql", "sqlite"}:
                raise ConfigError("transaction", f"the database must be PostgreSQL or SQLite, not {plain.dialect.name}")
            driver = plain.connection.dbapi_connection

            async def execute(statement: str, **parameters: object) -> object:
                return await resolved(connection.execute(text(statement), parameters))

            if _autocommits(plain, driver):
                raise ConfigError("transaction", "this engine commits each statement: pass one without AUTOCOMMIT")
            event.listen(plain, "commit", _refuse_commit)
            try:
                yield Transaction(handle, execute, plain.dialect.name == "sqlite")
                if is_session:
                    await resolved(handle.flush())
            finally:
                event.remove(plain, "commit", _refuse_commit)


def _autocommits(connection: Any, driver: Any) -> bool:  # noqa: ANN401 - from an optional library
    if connection.dialect.name == "sqlite" and driver.isolation_level is None:
        # SQLAlchemy's recipe for savepoints turns the driver's transactions off, and sends BEGIN itself.
        return not connection.connection.driver_connection.in_transaction
    return getattr(driver, "autocommit", False) is True


def _refuse_commit(connection: Any) -> None:  # noqa: ANN401 - from an optional library
    connection.connection.rollback()  # SQLAlchemy takes a failed commit to have ended the transaction
    raise LocalProtocolError(
        "a @transaction function must not commit: that happens when it returns. Use flush() to get generated ids"
    )


class _Psycopg(Database):
    """A URL, or a pool from ``psycopg_pool``."""

    def __init__(self, target: Any, *, is_async: bool) -> None:  # noqa: ANN401 - from an optional library
        super().__init__(target, is_async=is_async)
        self._thread_slots = threading.Semaphore(_CONNECTIONS_MAX)
        self._task_slots: WeakKeyDictionary[object, asyncio.Semaphore] = WeakKeyDictionary()

    @asynccontextmanager
    async def begin(self) -> AsyncIterator[Transaction]:
        from psycopg.rows import tuple_row

        async with AsyncExitStack() as stack:
            connection = await self._connect(stack)
            await self._enter(stack, connection.transaction())  # psycopg refuses a commit inside it

            async def execute(statement: str, **parameters: object) -> object:
                cursor = connection.cursor(row_factory=tuple_row)
                return await resolved(cursor.execute(_PARAMETER.sub(r"%(\1)s", statement), parameters))

            yield Transaction(connection, execute)

    async def _connect(self, stack: AsyncExitStack) -> Any:  # noqa: ANN401 - from an optional library
        import psycopg

        if not isinstance(self._target, str):
            return await self._enter(stack, self._target.connection())
        if not self.is_async:
            stack.enter_context(self._thread_slots)
            return stack.enter_context(psycopg.connect(self._target))
        slots = self._task_slots.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(_CONNECTIONS_MAX))
        await stack.enter_async_context(slots)
        return await stack.enter_async_context(await psycopg.AsyncConnection.connect(self._target))


def database_for(target: object, *, is_async: bool) -> Database:
    """Wrap the argument of ``@transaction`` for a plain or an async function. Raises `ConfigError`."""
    if isinstance(target, str):
        if "://" in target and not target.startswith(("postgresql://", "postgres://")):
            raise ConfigError("transaction", "psycopg needs a postgresql:// URL. For others, pass create_engine(url)")
        return _Psycopg(target, is_async=is_async)
    names = {cls.__name__ for cls in type(target).__mro__}
    if names & {"Engine", "sessionmaker", "AsyncEngine", "async_sessionmaker"}:
        database: Database = _SqlAlchemy(target, is_async=is_async)
    elif names & {"ConnectionPool", "AsyncConnectionPool"}:
        database = _Psycopg(target, is_async=is_async)
    else:
        raise ConfigError(
            "transaction",
            "steps run concurrently, so each needs its own connection. Pass an SQLAlchemy engine or sessionmaker, "
            f"a psycopg pool or a PostgreSQL URL, not a {type(target).__name__}",
        )
    if is_async != any(name.lower().startswith("async") for name in names):
        wanted = "a plain def" if is_async else "an async def"
        raise ConfigError("transaction", f"with this {type(target).__name__}, the function must be {wanted}")
    return database


async def resolved(value: Any) -> Any:  # noqa: ANN401 - a result, or an awaitable for one
    """Await a value if an async library has returned it."""
    return await value if inspect.iscoroutine(value) else value


def run_blocking(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that uses only a blocking database."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    work.close()
    raise LocalProtocolError("a plain @transaction function has returned a coroutine: make it an async def")
