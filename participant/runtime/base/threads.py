"""Threads for blocking work, mainly store I/O, which can hang for as long as a disk or server is unavailable.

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
from collections import deque
from concurrent.futures import Executor, Future
from contextvars import Context
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    _Work = tuple[asyncio.Future[Any], Callable[..., Any], tuple[Any, ...], Callable[..., object]]

P = ParamSpec("P")
T = TypeVar("T")

THREADS_MAX: Final = 64
"""Shared by all participants of a process. Each uploads two objects at a time, and some threads may hang."""
_thread_state: Final = threading.local()


class DaemonThreads(Executor):
    """A pool of daemon threads, which do not delay process exit."""

    def __init__(self, count: int | None, name: str) -> None:
        """Create an empty pool.

        Args:
            count: The maximum number of threads, or None if callers limit concurrency themselves. Threads start on
                demand and never exit.
            name: Name of the threads.
        """
        self._limited = count is not None
        self._count = count or 0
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
        if not self._limited or self._started < self._count:
            self._started += 1
            threading.Thread(target=self._run, name=f"{self._name}-{self._started}", daemon=True).start()

    @staticmethod
    def not_counted() -> AbstractContextManager[None]:
        """Exempt the calling thread from its pool's limit, since it may be waiting for work queued in that pool."""
        pool: DaemonThreads | None = getattr(_thread_state, "pool", None)
        return contextlib.nullcontext() if pool is None else pool.one_more()

    @contextlib.contextmanager
    def one_more(self) -> Iterator[None]:
        """Raise the thread limit by one within the block."""
        with self._lock:
            self._count += 1
            while self._idle.acquire(blocking=False):
                pass  # the idle count is stale: it includes threads that already took more work
            if not self._work.empty():
                self._start()
        try:
            yield
        finally:
            with self._lock:
                self._count -= 1

    def _run(self) -> None:
        if self._limited:
            _thread_state.pool = self
        while True:
            future, work = self._work.get()
            if future.set_running_or_notify_cancel():
                try:
                    result = work()
                except BaseException as error:  # noqa: BLE001 - passed to the future
                    future.set_exception(error)
                else:
                    future.set_result(result)
                    del result
            del future, work
            self._idle.release()


class SerialThread(Executor):
    """A single-thread FIFO executor for `loop.run_in_executor`.

    The log submits every batch to it. A standard pool creates a concurrent future and chains it to an asyncio future,
    which costs more CPU than the batch itself. This executor creates only the asyncio future.
    """

    def __init__(self, name: str) -> None:
        self._work: SimpleQueue[_Work | None] = SimpleQueue()
        self._thread = threading.Thread(target=_serve, args=(self._work,), name=name, daemon=True)
        self._end = weakref.finalize(self, self._work.put, None)

    def submit(self, fn: Callable[..., T], /, *args: Any) -> asyncio.Future[T]:  # type: ignore[override]  # noqa: ANN401 - asyncio takes its own future as it is
        """Run a function after all earlier ones. Call this on the event loop."""
        if not self._end.alive:
            raise RuntimeError(f"the thread {self._thread.name} has ended")
        loop = asyncio.get_running_loop()
        future: asyncio.Future[T] = loop.create_future()
        if self._thread.ident is None:
            self._thread.start()
        self._work.put(
            (future, fn, args, self._scheduler_for(loop))
        )  # last, since the thread that it wakes needs the GIL
        return future

    def _scheduler_for(self, loop: asyncio.AbstractEventLoop) -> Callable[..., object]:
        return loop.call_soon_threadsafe

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - as its base
        """End the thread once its work is done."""
        self._end()
        if wait and self._thread.ident is not None:
            self._thread.join()


class LowLatencyThread(SerialThread):
    """A `SerialThread` that delivers results to the event loop with lower latency.

    ``call_soon_threadsafe`` costs a socket write, two reads and an exception, and a future's callback waits one more
    loop iteration. That adds up to a tenth of a call's latency. This class uses an eventfd where available, and invokes
    the callback directly.
    """

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self._waker: _LoopWaker | None = None

    def run(self, work: Callable[[], T], callback: Callable[[asyncio.Future[T]], None]) -> None:
        """Run `work` in the thread, then invoke the callback on the loop with the completed future."""
        loop = asyncio.get_running_loop()
        if self._waker is None or self._waker.loop is not loop:
            # A simulated loop runs this without a thread. On a real loop, `submit` creates the eventfd.
            future = loop.run_in_executor(self, work)
        else:
            future = loop.create_future()
            self._work.put((future, work, (), self._waker.call_soon))
        if self._waker is not None and self._waker.loop is loop:
            self._waker.callbacks[future] = callback
        else:
            future.add_done_callback(callback)

    def _scheduler_for(self, loop: asyncio.AbstractEventLoop) -> Callable[..., object]:
        if self._waker is None and hasattr(os, "eventfd"):
            with contextlib.suppress(OSError, NotImplementedError):  # out of descriptors, or no `add_reader`
                self._waker = _LoopWaker(loop, self)
        return (
            self._waker.call_soon if self._waker is not None and self._waker.loop is loop else loop.call_soon_threadsafe
        )

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - as its base
        """Stop the thread. Call this on the loop, after the last result has been delivered."""
        super().shutdown(wait)
        if (waker := self._waker) is not None:
            self._waker = None
            waker.remove()


class _LoopWaker:
    """Schedules calls on a loop from another thread through an eventfd, which is closed on garbage collection."""

    def __init__(self, loop: asyncio.AbstractEventLoop, owner: object) -> None:
        self.loop = loop
        self.callbacks: dict[asyncio.Future[Any], Callable[[asyncio.Future[Any]], None]] = {}
        """Callbacks to invoke as soon as their future is done."""
        self._calls: deque[tuple[Any, ...]] = deque()
        self._descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        weakref.finalize(self, os.close, self._descriptor).atexit = False
        Context().run(loop.add_reader, self._descriptor, self._on_readable)
        self._orphaned = weakref.finalize(owner, self.call_soon, self.remove)
        self._orphaned.atexit = False

    def remove(self) -> None:
        """Unregister the eventfd from the loop."""
        self._orphaned.detach()
        self.loop.remove_reader(self._descriptor)

    def call_soon(self, *call: object) -> None:
        """Schedule a function with its arguments, like ``call_soon_threadsafe``."""
        self._calls.append(call)
        os.eventfd_write(self._descriptor, 1)

    def _on_readable(self) -> None:
        os.eventfd_read(self._descriptor)
        while self._calls:
            function, *arguments = self._calls.popleft()
            function(*arguments)
        for future in [pending for pending in self.callbacks if pending.done()]:
            self.callbacks.pop(future)(future)


def _serve(work: SimpleQueue[_Work | None]) -> None:
    while (item := work.get()) is not None:
        _run_item(*item)
        del item  # would keep the log alive while this thread is idle


def _run_item(
    future: asyncio.Future[Any],
    function: Callable[..., Any],
    arguments: tuple[Any, ...],
    to_loop: Callable[..., object],
) -> None:
    if future.cancelled():
        return
    complete: Callable[[Any], None]
    try:
        complete = future.set_result
        outcome = function(*arguments)
    except BaseException as error:  # noqa: BLE001 - passed to the future
        complete = future.set_exception
        outcome = error
    try:  # noqa: SIM105 - `suppress` makes three calls, while a caller waits for its sync
        to_loop(_complete_if_pending, future, complete, outcome)
    except RuntimeError:
        pass  # the loop is closed, so nobody waits


def _complete_if_pending(future: asyncio.Future[Any], complete: Callable[[Any], None], outcome: object) -> None:
    if not future.done():
        complete(outcome)


_threads: Final = DaemonThreads(THREADS_MAX, "participant-store")
os.register_at_fork(after_in_child=_threads.reset)


async def in_thread[T](work: Callable[..., T], *args: Any) -> T:  # noqa: ANN401 - the work's own
    """Run blocking work in a thread. If the caller is cancelled, it stops waiting, but the work continues."""
    return await asyncio.get_running_loop().run_in_executor(_threads, partial(work, *args))
