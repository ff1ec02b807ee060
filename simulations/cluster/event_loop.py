"""An asyncio event loop that runs on virtual time inside a simulated process.

Theory of operation:
    * A loop belongs to one `Process` and has no thread, selector or clock of its own. Each callback is a simulator
      event, so a marker or a crash can occur between any two steps of a task.
    * Callbacks run in the order that asyncio guarantees. It guarantees none between different tasks, so the seed picks
      among the task steps at the head of the queue. Tasks are numbered, because a task group iterates over a set of
      tasks that is otherwise ordered by memory address.
    * Replaying a turn relies on asyncio's actual FIFO order. `in_order` enables it.
    * ``asyncio.to_thread`` runs its function inline. Calls from real threads are rejected. Using a socket, subprocess
      or signal raises `RealWorldError` and fails the run, so that no failure policy can hide it.
    * After a process is killed, none of its callbacks runs. Even its tasks' ``finally`` blocks wait for `close`, at the
      end of the run.

Based on asyncio's BaseEventLoop. It uses private names: `_asyncgen_finalizer_hook` and the hooks of handles.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import warnings
from asyncio import base_events, events
from collections import deque
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NoReturn

from participant.runtime.execution.scheduling.guarded_tasks import LoopGuard
from simulations.world.event_queue import SECOND

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
    from contextvars import Context

    from simulations.world.event_queue import Process, Timer
    from simulations.world.prng import Prng

_REFUSED: Final = (
    "add_reader",
    "add_signal_handler",
    "add_writer",
    "connect_accepted_socket",
    "connect_read_pipe",
    "connect_write_pipe",
    "create_connection",
    "create_datagram_endpoint",
    "create_server",
    "create_unix_connection",
    "create_unix_server",
    "getaddrinfo",
    "getnameinfo",
    "sendfile",
    "sock_accept",
    "sock_connect",
    "sock_recv",
    "sock_recv_into",
    "sock_recvfrom",
    "sock_recvfrom_into",
    "sock_sendall",
    "sock_sendfile",
    "sock_sendto",
    "start_tls",
    "subprocess_exec",
    "subprocess_shell",
)


_PRUNE: Final = 64
_SECONDS_MAX: Final = 1e9
"""Later than the end of any run: for timers that must never fire."""


class RealWorldError(RuntimeError):
    """A handler used something that the simulator does not provide: a socket, a subprocess or a real thread."""


class SimulatedTask(asyncio.Task[Any]):
    """A task with a number."""

    serial: int


class _OrderedTask(SimulatedTask):
    """A task that hashes by serial number, so that set order is deterministic."""

    def __init__(self, coro: Any, *, loop: SimulatedLoop, **options: Any) -> None:  # noqa: ANN401 - asyncio's own
        self.serial = loop._serial  # noqa: SLF001 - asyncio puts it into a set at once
        super().__init__(coro, loop=loop, **options)

    def __hash__(self) -> int:
        return self.serial


class SimulatedLoop(base_events.BaseEventLoop):
    """The event loop of one process instance."""

    def __init__(self, process: Process, random: Prng, *, step_ns: int) -> None:
        """Create an idle loop.

        Args:
            process: The owning process.
            random: Chooses among runnable tasks.
            step_ns: Virtual time that a callback takes.
        """
        super().__init__()
        self._process = process
        self._random = random
        self._step_ns = step_ns
        self._queue: deque[events.Handle] = deque()
        self._ready = self._queue
        """Here a log looks whether more work is ready (`participant.runtime.persistence.disk.log`)."""
        self._timers: dict[events.TimerHandle, Timer] = {}
        self._due = False
        self._serial = 0
        self._thread = threading.get_ident()
        self._tasks: dict[SimulatedTask, None] = {}
        """Tasks by number. Finished ones are removed now and then."""
        self._prune_at = _PRUNE
        self._problem: BaseException | None = None
        self.dropped = False
        """Its process was killed."""
        self.steps = 0
        """Callbacks that have run."""
        self.in_order = False
        """If true, task steps also run in FIFO order."""
        self.set_task_factory(self._new_task)

    # --- driven by the world ------------------------------------------------------------------------------------------

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make this the running loop, for code that asks for one."""
        before = events._get_running_loop()  # noqa: SLF001 - what run_forever does
        hooks = sys.get_asyncgen_hooks()
        events._set_running_loop(self)  # noqa: SLF001 - as above
        sys.set_asyncgen_hooks(firstiter=self._first_iteration, finalizer=self._asyncgen_finalizer_hook)
        try:
            yield
        finally:
            sys.set_asyncgen_hooks(*hooks)
            events._set_running_loop(before)  # noqa: SLF001 - as above

    @contextmanager
    def lent_to(self, thread: threading.Thread) -> Iterator[None]:
        """Let this thread call the loop, while the world waits for it."""
        own = self._thread
        self._thread = thread.ident or 0
        try:
            yield
        finally:
            self._thread = own

    def check(self) -> None:
        """Raise the error recorded by `fail`, even if the agent's code caught it.

        Raises:
            RealWorldError: A handler attempted real I/O.
        """
        if self._problem is not None:
            problem = self._problem
            self._problem = None
            raise problem

    def fail(self, problem: BaseException) -> None:
        """End the run with this error after the present callback. The first one counts."""
        if self._problem is None:
            self._problem = problem

    def _wake(self) -> None:
        if not self._due and not self.dropped:
            self._due = True
            process = self._process
            process.world.at(process.now, self._random, process.enter, self._step)

    def _step(self) -> None:
        """Run one callback."""
        self._due = False
        while self._queue and not self.dropped:
            handle = self._next()
            if handle.cancelled():
                continue
            self.steps += 1
            # The same as `entered`, written out here because this runs for each callback.
            before = events._get_running_loop()  # noqa: SLF001 - what run_forever does
            hooks = sys.get_asyncgen_hooks()
            events._set_running_loop(self)  # noqa: SLF001 - as above
            sys.set_asyncgen_hooks(self._first_iteration, self._asyncgen_finalizer_hook)
            try:
                handle._run()  # noqa: SLF001 - what _run_once does
            finally:
                sys.set_asyncgen_hooks(*hooks)
                events._set_running_loop(before)  # noqa: SLF001 - as above
            self._process.now += self._step_ns
            self.check()
            break
        if self._queue:
            self._wake()

    def _next(self) -> events.Handle:
        """Dequeue the first callback, or a random one of the consecutive task steps at the head of the queue."""
        queue = self._queue
        if len(queue) > 1 and not self.in_order and _task_of(queue[0]) is not None:
            run: list[tuple[int, int]] = []
            for index, handle in enumerate(queue):
                task = _task_of(handle)
                if task is None:
                    break
                run.append((task.serial, index))
            if len(run) > 1:
                run.sort()
                _, index = run[self._random.below(len(run))]
                handle = queue[index]
                del queue[index]
                return handle
        return queue.popleft()

    def drop(self) -> None:
        """Discard all callbacks and timers, because the process was killed."""
        self.dropped = True
        self._queue.clear()
        self._timers.clear()

    def tasks(self) -> list[SimulatedTask]:
        """Tasks that are not done, by number."""
        return [task for task in self._tasks if not task.done()]

    def timers_where(self, wanted: Callable[[Context], bool]) -> list[events.TimerHandle]:
        """Return the pending timers whose context satisfies `wanted`."""
        return [timer for timer in self._timers if wanted(timer._context)]  # type: ignore[attr-defined]  # noqa: SLF001 - nothing public tells

    def is_set(self, timer: events.TimerHandle) -> bool:
        """Whether a timer has neither fired nor been cancelled."""
        return timer in self._timers

    def close(self) -> None:
        """Close the tasks that are left, in the order of their start, when the run is over."""
        if self.is_closed():
            return
        self.drop()
        with warnings.catch_warnings():
            # A task started by a `finally` block never runs, which would trigger a "never awaited" warning.
            warnings.filterwarnings("ignore", message="coroutine .* was never awaited", category=RuntimeWarning)
            for task in list(self._tasks):
                task._log_destroy_pending = False  # type: ignore[attr-defined]  # noqa: SLF001 - it was killed, not forgotten
                coroutine = task.get_coro()
                try:
                    if coroutine is not None:  # one that ended in its first step has none
                        coroutine.close()
                except Exception:  # noqa: BLE001, S112 - a `finally` of the user's that awaits or raises; nobody is there to hear
                    continue
        self._tasks.clear()
        super().close()
        LoopGuard.unpatch_process_if_unused()  # a killed participant never releases its guard

    # --- what asyncio and handlers call -------------------------------------------------------------------------------

    def time(self) -> float:
        """Virtual seconds since the world began."""
        return self._process.now / SECOND

    def is_running(self) -> bool:
        """Whether it is the running loop at this moment."""
        return events._get_running_loop() is self  # noqa: SLF001 - the public one raises

    def call_soon(  # type: ignore[override]  # asyncio's own form needs TypeVarTuple at run time
        self,
        callback: Callable[..., Any],
        *args: Any,  # noqa: ANN401 - the callback's own
        context: Context | None = None,
    ) -> events.Handle:
        if threading.get_ident() != self._thread:
            self._refuse("a real thread called the event loop")
        handle = events.Handle(callback, args, self, context)
        if not self.dropped:
            self._queue.append(handle)
            self._wake()
        return handle

    def call_soon_threadsafe(  # type: ignore[override]  # as call_soon
        self,
        callback: Callable[..., Any],
        *args: Any,  # noqa: ANN401 - the callback's own
        context: Context | None = None,
    ) -> events.Handle:
        """As `call_soon`: there is one thread."""
        return self.call_soon(callback, *args, context=context)

    def call_later(  # type: ignore[override]  # as call_soon
        self,
        delay: float,
        callback: Callable[..., Any],
        *args: Any,  # noqa: ANN401 - the callback's own
        context: Context | None = None,
    ) -> events.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(  # type: ignore[override]  # as call_soon
        self,
        when: float,
        callback: Callable[..., Any],
        *args: Any,  # noqa: ANN401 - the callback's own
        context: Context | None = None,
    ) -> events.TimerHandle:
        if threading.get_ident() != self._thread:
            self._refuse("a real thread called the event loop")
        handle = events.TimerHandle(when, callback, args, self, context)
        if not self.dropped:
            handle._scheduled = True  # type: ignore[attr-defined]  # noqa: SLF001 - so that its cancel tells us
            at = round(min(when, _SECONDS_MAX) * SECOND)
            self._timers[handle] = self._process.call_at(at, lambda: self._timer_due(handle))
        return handle

    def _timer_due(self, handle: events.TimerHandle) -> None:
        if self._timers.pop(handle, None) is not None:
            handle._scheduled = False  # type: ignore[attr-defined]  # noqa: SLF001 - as above
            self._queue.append(handle)
            self._wake()

    def _timer_handle_cancelled(self, handle: events.TimerHandle) -> None:
        timer = self._timers.pop(handle, None)
        if timer is not None:
            timer.cancel()

    def create_task(
        self,
        coro: Coroutine[Any, Any, Any],
        *,
        name: object = None,
        context: Context | None = None,
        **options: Any,  # noqa: ANN401 - asyncio's own, such as `eager_start`
    ) -> SimulatedTask:
        """See asyncio. The product puts a task factory of its own around this loop's."""
        factory: Any = self.get_task_factory() or self._new_task
        if context is not None:
            options["context"] = context
        task: SimulatedTask = factory(self, coro, **options)
        if name is not None:
            task.set_name(name)
        return task

    def _new_task(self, _loop: object, coro: Any, /, **options: Any) -> SimulatedTask:  # noqa: ANN401 - asyncio's own
        self._serial += 1
        serial = self._serial  # An eager task may create other tasks before its constructor returns.
        # asyncio's own names have a counter, and would differ between two runs in one process.
        task = (_OrderedTask if self.in_order else SimulatedTask)(coro, loop=self, name=f"task {serial}", **options)
        task.serial = serial
        if len(self._tasks) >= self._prune_at:
            self._tasks = {existing: None for existing in self._tasks if not existing.done()}
            self._prune_at = 2 * len(self._tasks) + _PRUNE
        self._tasks[task] = None
        return task

    def run_in_executor(  # type: ignore[override]  # a finished future, whatever the executor
        self,
        executor: object,
        func: Callable[..., Any],
        *args: Any,  # noqa: ANN401 - the function's own
    ) -> asyncio.Future[Any]:
        """Run it at once: there is one thread."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - it is given to whoever awaits
            future.set_exception(error)
        return future

    def run_forever(self) -> NoReturn:
        """Refused: only the world runs this loop."""
        self._refuse("run_forever or run_until_complete")

    def _first_iteration(self, agen: AsyncGenerator[Any, Any]) -> None:
        """Does nothing: asyncio's set of generators has no order, so none is kept."""

    def _asyncgen_finalizer_hook(self, agen: AsyncGenerator[Any, Any]) -> None:
        if not self.dropped and threading.get_ident() == self._thread:
            self.call_soon(self.create_task, agen.aclose())

    def _refuse(self, what: str) -> NoReturn:
        error = RealWorldError(
            f"{self._process.name}: {what}: a simulated world has no sockets, processes, signals or threads. "
            "Move this I/O into an object that the agent is given, and have make_agents pass a fake one"
        )
        self.fail(error)
        raise error


def _task_of(handle: events.Handle) -> SimulatedTask | None:
    """The task of which this callback is a step."""
    task = getattr(handle._callback, "__self__", None)  # type: ignore[attr-defined]  # noqa: SLF001 - nothing public tells
    return task if isinstance(task, SimulatedTask) else None


def _refusing(name: str) -> Callable[..., NoReturn]:
    def refused(self: SimulatedLoop, *_: object, **__: object) -> NoReturn:
        self._refuse(name)

    refused.__name__ = name
    refused.__doc__ = "Refused: there is no such thing in a simulated world."
    return refused


for _name in _REFUSED:
    setattr(SimulatedLoop, _name, _refusing(_name))
