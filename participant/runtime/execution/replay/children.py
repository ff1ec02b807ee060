"""Tracks the child tasks and threads that a handler starts, and propagates cancellation to them.

Rules:
    * A thread is cancelled when the wait for it is, whether by a cancellation, a timeout or a lost race. Its current
      call and all later ones raise ``CancelledError``, and its streamed output is dropped.
    * When the handler receives its turn's cancellation, its children are *unaware* until they are cancelled themselves.
      They start no new calls unless the handler cannot continue without them
      (`participant.runtime.execution.replay.sequencer`). They are not cancelled immediately, since the handler may
      await one to learn what it has to undo.
    * A turn that is parked for an operator ends, whatever its handler waits for. So does one that waits for a queue
      whose worker died of a call's error (`participant.runtime.execution.replay.supervision`).
    * The end of a run cancels the tasks that are in calls, and those that wait for them in ``queue.join()``. Other
      tasks may belong to a library, and keep running.

A *call* is a recorded operation: a step, question, agent call or durable sleep. A *run* is one execution of the
handler; a replay is another run of the same turn.
"""

from __future__ import annotations

import asyncio
import contextvars
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakSet, WeakValueDictionary

from participant.agents.library_patches import LIBRARY_PATCHES
from participant.agents.replay.lanes import OF_A_TASK
from participant.runtime.base.asyncio_internals import awaited_future, coroutine_frames, has_unretrieved_error

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from types import FrameType

_ASYNCIO_MODULES: Final = frozenset({"asyncio.tasks", "asyncio.taskgroups", "asyncio.locks", "asyncio.queues"})
_THREAD: Final[contextvars.ContextVar[ChildThread | None]] = contextvars.ContextVar("cleancut thread", default=None)
"""Identifies the child thread in any further threads that inherit its context variables."""
_in_thread: Final = threading.local()


class ChildThread:
    """One function that a handler runs in a thread pool."""

    def __init__(self) -> None:
        self.awaited: asyncio.Future[Any] | None = None
        self.calls: dict[asyncio.Task[Any], None] = {}

    @property
    def cancelled(self) -> bool:
        """Whether the handler has stopped waiting for it."""
        return self.awaited is not None and self.awaited.cancelled()

    def done(self) -> bool:
        """Whether the wait for it has ended."""
        return self.awaited is not None and self.awaited.done()

    def start(self, submit: Callable[..., asyncio.Future[Any]], work: Callable[..., Any], *arguments: object) -> Any:  # noqa: ANN401 - the loop's own future
        """Submit the function. `submit` is ``run_in_executor`` bound to its pool."""
        variables = getattr(work.func if isinstance(work, partial) else work, "__self__", None)
        self.awaited = submit(self._run, work, variables, arguments)
        self.awaited.add_done_callback(self._on_done)
        return self.awaited

    def _run(self, work: Callable[..., Any], variables: object, arguments: tuple[object, ...]) -> object:
        if isinstance(variables, contextvars.Context):  # as with `asyncio.to_thread`
            variables.run(_THREAD.set, self)
        before = running_here()
        _in_thread.strand = self
        try:
            with LIBRARY_PATCHES:  # a thread may outlive its participant
                return work(*arguments)
        finally:
            _in_thread.strand = before

    def _on_done(self, awaited: asyncio.Future[Any]) -> None:
        if not awaited.cancelled():
            return
        for task in list(self.calls):
            task.cancel()


def running_here() -> ChildThread | None:
    """Return the function that this very thread runs for a handler, if any."""
    return getattr(_in_thread, "strand", None)


def this_thread() -> ChildThread | None:
    """Return the calling thread's record, or None if no handler started it through the event loop."""
    return running_here() or _THREAD.get()


class Children:
    """The child tasks and threads of one handler or step function. They survive commits."""

    def __init__(self) -> None:
        self.lanes: WeakValueDictionary[str, asyncio.Task[Any]] = WeakValueDictionary()
        """Child tasks by lane, a name that is the same in every run of the turn."""
        self.thread_calls: dict[asyncio.Task[Any], None] = {}
        """The tasks that are currently making calls on behalf of threads."""
        self.cancel_pending: Callable[[], bool] = bool  # returns False until it is replaced
        """Whether the handler runs in its own thread and has a cancellation pending."""
        self._threads: WeakSet[ChildThread] = WeakSet()
        self._unaware: WeakSet[object] = WeakSet()

    def adopt(self, child: object, parent: object) -> None:
        """Register a child. It is unaware of the cancellation if its parent is."""
        if isinstance(child, ChildThread):
            self._threads.add(child)
        if self.is_unaware(parent):
            self._unaware.add(child)

    def call_for(self, thread: ChildThread | threading.Thread, task: asyncio.Task[Any]) -> None:
        """Register a task that makes a call on behalf of a thread. Raises ``CancelledError`` if that is cancelled."""
        self.thread_calls[task] = None
        task.add_done_callback(self.thread_calls.pop)
        self.adopt(task, thread)
        if isinstance(thread, ChildThread):
            thread.calls[task] = None
            task.add_done_callback(thread.calls.pop)
        if (isinstance(thread, ChildThread) and thread.cancelled) or self.cancel_pending():
            raise asyncio.CancelledError

    def cancelled(self, *also: object) -> None:
        """Mark all children as unaware. Any existing thread may belong to the handler, so all threads are included."""
        self._unaware.update((*also, *self.lanes.values(), *self.thread_calls, *self._threads, *threading.enumerate()))
        # A blocking handler is cancelled only inside a call, and may be waiting for the threads that make its calls.
        if not self.cancel_pending():
            return
        for task in list(self.thread_calls):
            task.cancel()

    def end(self, in_calls: Iterable[asyncio.Task[Any]], *, cut_off: bool) -> None:
        """Cancel the tasks that end with the run.

        `cut_off` means it failed, or was parked, cancelled or abandoned.
        """
        joining = [task for task in self.lanes.values() if cut_off and any(map(_joins_a_queue, coroutine_frames(task)))]
        for task in (*in_calls, *joining):
            if not task.cancelling() and not task.get_loop().is_closed():
                task.cancel()

    def any_waits_for_io(self, tasks: Iterable[asyncio.Task[Any]]) -> bool:
        """Whether any of these tasks waits for a socket, or for a thread that does not itself wait in a call."""
        blocked = {id(thread.awaited) for thread in self._threads if not all(task.done() for task in thread.calls)}
        return any(waits_for_io(task) and id(awaited_future(task)) not in blocked for task in tasks)

    def holds_error(self, lane: str) -> bool:
        """Whether a lane's task, or one above it, has ended with an error that nothing has retrieved."""
        while lane:
            task = self.lanes.get(lane)
            if task is not None and has_unretrieved_error(task):
                return True
            lane = lane.rpartition(".")[0]
        return False

    def is_unaware(self, child: object) -> bool:
        """Whether a child is still running as if the turn were not cancelled."""
        return child in self._unaware and not (isinstance(child, asyncio.Task) and child.cancelling())


def waits_for_io(task: asyncio.Task[Any]) -> bool:
    """Whether a task waits for a thread or a socket, and not for other tasks or a timer."""
    waiter = awaited_future(task)
    for_a_task = isinstance(waiter, asyncio.Task) or hasattr(waiter, OF_A_TASK)
    if task.done() or for_a_task or type(waiter).__module__ in _ASYNCIO_MODULES:
        return False
    frames = [*coroutine_frames(task)]
    # Frameworks subclass `asyncio.Queue` with their own wait methods, so check the instance as well as the module.
    return not frames or not (_is_queue_method(frames[-1]) or frames[-1].f_globals.get("__name__") in _ASYNCIO_MODULES)


def waits_for_a_queue(task: asyncio.Task[Any]) -> bool:
    """Whether a task is in ``get``, ``put`` or ``join``."""
    return any(map(_is_queue_method, coroutine_frames(task)))


def _joins_a_queue(frame: FrameType) -> bool:
    return frame.f_code is asyncio.Queue.join.__code__


def _is_queue_method(frame: FrameType) -> bool:
    return isinstance(frame.f_locals.get("self"), asyncio.Queue)
