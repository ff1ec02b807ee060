"""One interface to an application's database, for SQLAlchemy and psycopg.

The interface is async, so that its users need no second, blocking version. A blocking database never suspends, and
`run_blocking` drives such a coroutine in the calling thread.
"""

from __future__ import annotations

import asyncio
import inspect
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, nullcontext
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from participant.runtime.base.threads import in_thread
from protocol.errors import LocalProtocolError

T = TypeVar("T")


class Transaction(ABC):
    """An open transaction. `handle` is the connection or session that the user's function gets."""

    def __init__(self, handle: Any) -> None:  # noqa: ANN401 - from an optional library
        self.handle = handle

    @abstractmethod
    async def execute(self, statement: str, **parameters: object) -> Any:  # noqa: ANN401 - from an optional library
        """Run a statement with ``:name`` parameters, and return its cursor."""

    async def rows(self, statement: str, **parameters: object) -> list[Any]:
        """Run a statement that returns rows."""
        cursor = await self.execute(statement, **parameters)
        return list(await resolved(cursor.fetchall()))

    async def column(self, statement: str, **parameters: object) -> list[Any]:
        """Run a statement that returns one column."""
        return [row[0] for row in await self.rows(statement, **parameters)]

    async def is_sqlite(self) -> bool:
        """Otherwise it is PostgreSQL."""
        return False

    async def complete(self, result: object) -> None:
        """Write what an ORM has pending, and load the generated values of the objects in a function's result."""
        del result


class Database(ABC):
    """`target` is what the user has passed to ``@transaction``."""

    def __init__(self, target: Any, *, is_async: bool) -> None:  # noqa: ANN401 - from an optional library
        self._target = target
        self.is_async = is_async

    @property
    def is_per_thread(self) -> bool:
        """Whether each thread sees other data, as with SQLite in memory. Steps then use the event loop's thread."""
        return False

    @abstractmethod
    def begin(self) -> AbstractAsyncContextManager[Transaction]:
        """Open a transaction, which commits unless its block raises."""

    def connected(self) -> AbstractAsyncContextManager[Database]:
        """Keep one connection for several transactions, if connecting is expensive."""
        return nullcontext(self)

    async def sleep(self, seconds: float) -> None:
        """Pause between two transactions."""
        if self.is_async:
            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)  # noqa: ASYNC251 - a blocking database runs in a thread

    async def from_loop(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine function that uses this database, in a thread if it would block the event loop."""
        if self.is_async or self.is_per_thread:
            return await work()
        # The thread creates the coroutine, because a cancellation may come before it starts.
        return await in_thread(lambda: run_blocking(work()))

    async def _enter(self, stack: AsyncExitStack, manager: Any) -> Any:  # noqa: ANN401 - from an optional library
        return await stack.enter_async_context(manager) if self.is_async else stack.enter_context(manager)


class Slots:
    """Limits how many threads, or how many tasks of an event loop, use a database at once."""

    def __init__(self, count: int) -> None:
        self._count = count
        # Outside a turn, one function may call another, and must not wait for itself.
        self._of_threads = threading.RLock() if count == 1 else threading.Semaphore(count)
        self._of_tasks: WeakKeyDictionary[object, asyncio.Semaphore] = WeakKeyDictionary()

    def one(self, *, is_async: bool) -> object:
        """Return a context manager that holds a slot."""
        if not is_async:
            return self._of_threads
        return self._of_tasks.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(self._count))


async def resolved(value: Any) -> Any:  # noqa: ANN401 - a result, or an awaitable for one
    """Await a value if an async library has returned it."""
    return await value if inspect.iscoroutine(value) else value


def run_blocking[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that uses only a blocking database."""
    try:
        work.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    work.close()
    raise LocalProtocolError("a plain @transaction function has returned a coroutine: make it an async def")
