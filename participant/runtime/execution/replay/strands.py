"""A handler owns all that it starts: tasks, threads, and the calls that these make. They are its *strands*.

Rules:
    * A thread is cancelled with the wait for it, be it by a cancellation, a time limit or a lost race. Its current call
      and all later ones raise ``CancelledError``, and what it streams is dropped.
    * When the handler gets its turn's cancellation, all other strands are *unaware* until they are cancelled themselves.
      They begin nothing new, unless the handler cannot go on without them (`participant.runtime.execution.replay.order`). They are
      not cancelled at once, since a handler may await one to learn what it has to undo.
    * A turn that is parked ends, whatever its handler waits for. So does one that waits for a queue whose worker has died
      of a call's error (`participant.runtime.execution.replay.supervision`).
    * The end of a run cancels the tasks that are in calls, and those that wait for them in ``queue.join()``. Others may be a
      library's, and go on.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import inspect
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet, WeakValueDictionary

from participant.agents.replay.lanes import OF_A_TASK

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from types import FrameType

_OF_ASYNCIO: Final = frozenset({"asyncio.tasks", "asyncio.taskgroups", "asyncio.locks", "asyncio.queues"})
_THREAD: Final[contextvars.ContextVar[ThreadStrand | None]] = contextvars.ContextVar("cleancut thread", default=None)
"""For the threads to which such a thread passes its variables on."""
_in_thread: Final = threading.local()


class ThreadStrand:
    """One function that a handler runs in a pool of threads."""

    def __init__(self) -> None:
        self.awaited: asyncio.Future[Any] | None = None
        self.calls: dict[asyncio.Task[Any], None] = {}

    @property
    def cancelled(self) -> bool:
        """Whether the handler has stopped waiting for it."""
        return self.awaited is not None and self.awaited.cancelled()

    def start(self, submit: Callable[..., asyncio.Future[Any]], work: Callable[..., Any], *arguments: object) -> Any:  # noqa: ANN401 - the loop's own future
        """Begin the function. `submit` is ``run_in_executor`` with its pool."""
        variables = getattr(work.func if isinstance(work, partial) else work, "__self__", None)
        self.awaited = submit(self._run, work, variables, arguments)
        self.awaited.add_done_callback(self._over)
        return self.awaited

    def _run(self, work: Callable[..., Any], variables: object, arguments: tuple[object, ...]) -> object:
        if isinstance(variables, contextvars.Context):  # as with `asyncio.to_thread`
            variables.run(_THREAD.set, self)
        before, _in_thread.strand = getattr(_in_thread, "strand", None), self
        try:
            return work(*arguments)
        finally:
            _in_thread.strand = before

    def _over(self, awaited: asyncio.Future[Any]) -> None:
        for task in list(self.calls) if awaited.cancelled() else ():
            task.cancel()


def this_thread() -> ThreadStrand | None:
    """The strand that the running thread works for. None: no handler has started it through its event loop."""
    return getattr(_in_thread, "strand", None) or _THREAD.get()


class Strands:
    """The strands of one handler, or of one function of a step. They stay through commits."""

    def __init__(self) -> None:
        self.lanes: WeakValueDictionary[str, asyncio.Task[Any]] = WeakValueDictionary()
        """The tasks that it has started, by their lanes."""
        self.thread_calls: dict[asyncio.Task[Any], None] = {}
        """The tasks that make calls for threads now."""
        self.untold: Callable[[], bool] = bool
        """Whether the handler blocks in a thread of its own, and has not got the turn's cancellation yet."""
        self._threads: WeakSet[ThreadStrand] = WeakSet()
        self._unaware: WeakSet[object] = WeakSet()

    def adopt(self, strand: object, starter: object) -> None:
        """A task or a thread has started another strand, which knows as much as it does."""
        if isinstance(strand, ThreadStrand):
            self._threads.add(strand)
        if self.is_unaware(starter):
            self._unaware.add(strand)

    def call_for(self, thread: ThreadStrand | threading.Thread, task: asyncio.Task[Any]) -> None:
        """A task makes a call for a thread."""
        self.thread_calls[task] = None
        task.add_done_callback(self.thread_calls.pop)
        self.adopt(task, thread)
        if isinstance(thread, ThreadStrand):
            thread.calls[task] = None
            task.add_done_callback(thread.calls.pop)
        if (isinstance(thread, ThreadStrand) and thread.cancelled) or self.untold():
            raise asyncio.CancelledError

    def cancelled(self, *also: object) -> None:
        """The handler gets its turn's cancellation now. A thread of unknown origin may be its own if it is there already."""
        self._unaware.update((*also, *self.lanes.values(), *self.thread_calls, *self._threads, *threading.enumerate()))
        # A blocking handler learns of it in a call, and may be waiting for the threads that make its calls.
        for task in list(self.thread_calls) if self.untold() else ():
            task.cancel()

    def end(self, in_calls: Iterable[asyncio.Task[Any]], *, cut_off: bool) -> None:
        """The run is over. `cut_off`: it has failed, or was parked, cancelled or abandoned."""
        joining = [task for task in self.lanes.values() if cut_off and any(map(_joins_a_queue, _frames(task)))]
        for task in (*in_calls, *joining):
            if not task.cancelling() and not task.get_loop().is_closed():
                task.cancel()

    def work_outside(self, tasks: Iterable[asyncio.Task[Any]]) -> bool:
        """Whether one of these waits for a socket, or for a thread that does not itself wait in a call."""
        blocked = {id(each.awaited) for each in self._threads if not all(task.done() for task in each.calls)}
        return any(waits_outside(task) and id(getattr(task, "_fut_waiter", None)) not in blocked for task in tasks)

    def is_unaware(self, strand: object) -> bool:
        """Whether it goes on as if the turn were not cancelled."""
        return strand in self._unaware and not (isinstance(strand, asyncio.Task) and strand.cancelling())


def waits_outside(task: asyncio.Task[Any]) -> bool:
    """Whether a task waits for a thread or a socket, and not for other tasks or a timer."""
    waiter = getattr(task, "_fut_waiter", None)
    for_a_task = isinstance(waiter, asyncio.Task) or hasattr(waiter, OF_A_TASK)
    if task.done() or for_a_task or type(waiter).__module__ in _OF_ASYNCIO:
        return False
    frames = [*_frames(task)]
    # A framework's subclass of a queue has ways to wait of its own.
    return not frames or not (_is_of_a_queue(frames[-1]) or frames[-1].f_globals.get("__name__") in _OF_ASYNCIO)


def waits_for_a_queue(task: asyncio.Task[Any]) -> bool:
    """Whether a task is in ``get``, ``put`` or ``join``."""
    return any(map(_is_of_a_queue, _frames(task)))


def _joins_a_queue(frame: FrameType) -> bool:
    return frame.f_code is asyncio.Queue.join.__code__


def _is_of_a_queue(frame: FrameType) -> bool:
    return isinstance(frame.f_locals.get("self"), asyncio.Queue)


def _frames(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """Of the coroutines in which a task waits, the outermost first."""
    inner: Any = task.get_coro()
    while True:
        if type(inner).__name__ == "async_generator_asend":
            # No attribute leads from an ``async for`` to its generator.
            inner = next(filter(inspect.isasyncgen, gc.get_referents(inner)), None)
        if getattr(inner, "cr_frame", None) is not None:
            yield inner.cr_frame
            inner = inner.cr_await
        elif getattr(inner, "ag_frame", None) is not None:
            yield inner.ag_frame
            inner = inner.ag_await
        else:
            return
