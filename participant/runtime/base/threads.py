"""Threads for blocking work, above all on the store, which may hang as long as its disk or server is gone.

The standard library's pools wait for their threads when the event loop closes and when the interpreter ends. So a
participant that is fenced while its store hangs would never end, and no supervisor could start the next one. The
threads here are daemons: callers may stop waiting, and the process may end, whatever the threads do. That loses nothing
that was reported as durable.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import weakref
from concurrent.futures import Executor, Future
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    _Work = tuple[asyncio.Future[Any], Callable[..., Any], tuple[Any, ...]]

P = ParamSpec("P")
T = TypeVar("T")

THREADS_MAX: Final = 64
"""Threads for all participants of a process. Each puts two objects at once in an epoch, and some threads may hang."""
_own: Final = threading.local()


class DaemonThreads(Executor):
    """A pool of daemon threads. Nobody has to wait for it at the end."""

    def __init__(self, count: int, name: str) -> None:
        """Make a pool without threads.

        Args:
            count: The highest number of threads. One is started when there is work and none is idle, and it stays.
            name: Name of the threads.
        """
        self._count = count
        self._name = name
        self.reset()

    def reset(self) -> None:
        """Forget all threads and work. A forked child has none of its parent's threads."""
        self._work: SimpleQueue[tuple[Future[Any], Callable[[], Any]]] = SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._lock = threading.Lock()
        self._started = 0

    def submit(self, fn: Callable[P, T], /, *args: P.args, **more: P.kwargs) -> Future[T]:
        """Run a function as soon as a thread is free."""
        future: Future[T] = Future()
        self._work.put((future, partial(fn, *args, **more)))
        with self._lock:
            if not self._idle.acquire(blocking=False):
                self._start()
        return future

    def _start(self) -> None:
        if self._started < self._count:
            self._started += 1
            threading.Thread(target=self._run, name=f"{self._name}-{self._started}", daemon=True).start()

    @staticmethod
    def not_counted() -> AbstractContextManager[None]:
        """If this thread is of such a pool, the pool may have one more meanwhile. It may be waiting for other work of it."""
        pool: DaemonThreads | None = getattr(_own, "pool", None)
        return contextlib.nullcontext() if pool is None else pool.one_more()

    @contextlib.contextmanager
    def one_more(self) -> Iterator[None]:
        """Allow one more thread meanwhile."""
        with self._lock:
            self._count += 1
            while self._idle.acquire(blocking=False):
                pass  # it also counts threads that have found more work at once
            if not self._work.empty():
                self._start()
        try:
            yield
        finally:
            with self._lock:
                self._count -= 1

    def _run(self) -> None:
        _own.pool = self
        while True:
            future, work = self._work.get()
            if future.set_running_or_notify_cancel():
                try:
                    result = work()
                except BaseException as error:  # noqa: BLE001 - it is given to whoever waits
                    future.set_exception(error)
                else:
                    future.set_result(result)
                    del result
            del future, work
            self._idle.release()


class SerialThread(Executor):
    """One thread for `loop.run_in_executor`, which does its work in order.

    A log hands each batch to its thread. A pool would make a future with a lock for that, and chain it to one of the
    loop, which takes more CPU than the batch itself. This makes the loop's future alone.
    """

    def __init__(self, name: str) -> None:
        self._work: SimpleQueue[_Work | None] = SimpleQueue()
        self._thread = threading.Thread(target=_serve, args=(self._work,), name=name, daemon=True)
        self._end = weakref.finalize(self, self._work.put, None)

    def submit(self, fn: Callable[..., T], /, *args: Any) -> asyncio.Future[T]:  # type: ignore[override]  # noqa: ANN401 - asyncio takes its own future as it is
        """Run a function after all earlier ones. Call this on the event loop."""
        if not self._end.alive:
            raise RuntimeError(f"the thread {self._thread.name} has ended")
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._work.put((future, fn, args))
        if self._thread.ident is None:
            self._thread.start()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - as its base
        """End the thread once its work is done."""
        self._end()
        if wait and self._thread.ident is not None:
            self._thread.join()


def _serve(work: SimpleQueue[_Work | None]) -> None:
    while (item := work.get()) is not None:
        _do(*item)
        del item  # it holds the log, which must be free to go


def _do(future: asyncio.Future[Any], function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
    if future.cancelled():
        return
    end: Callable[[Any], None]
    try:
        end, outcome = future.set_result, function(*arguments)
    except BaseException as error:  # noqa: BLE001 - it is given to whoever waits
        end, outcome = future.set_exception, error
    with contextlib.suppress(RuntimeError):  # the loop is closed, so nobody waits
        future.get_loop().call_soon_threadsafe(_end_if_awaited, future, end, outcome)


def _end_if_awaited(future: asyncio.Future[Any], end: Callable[[Any], None], outcome: object) -> None:
    if not future.done():
        end(outcome)


_threads: Final = DaemonThreads(THREADS_MAX, "participant-store")
os.register_at_fork(after_in_child=_threads.reset)


async def in_thread(work: Callable[..., T], *args: Any) -> T:  # noqa: ANN401 - the work's own
    """Run blocking work in a thread. If the caller is cancelled, it stops waiting, but the work goes on."""
    return await asyncio.get_running_loop().run_in_executor(_threads, partial(work, *args))
