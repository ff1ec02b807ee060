"""Runs handlers with ``blocking=True`` in threads. To the scheduler each is a handler that awaits.

The thread works on the turn's buffers, and a cut reads only what is committed, so they need no lock. Steps and questions
run on the event loop while the thread waits. The commit is on the event loop, too.

A thread cannot be cancelled. After a rollback its turn is closed, so its next write or send raises. The rollback does not
wait for it, but its agent does: two handlers of one agent never run at the same time.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import sys
import threading
from concurrent.futures import Executor, Future
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from participant.agents.blocking import BlockingContext
from participant.agents.hosting.in_threads import call_hooked
from participant.agents.hosting.running import IN_THREAD

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.agents.context import Context
    from participant.agents.hosting.host import AgentHost
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.execution.replay.strands import Strands

log = logging.getLogger("cleancut.participant.turns")

BLOCKING_TURNS_MAX: Final = 64
"""Blocking handlers of one participant that run at the same time. More threads would mostly fight over the GIL."""


class _Request(NamedTuple):
    """A call that a handler wants to be made on the event loop."""

    call: Callable[[], Awaitable[Any]]
    answer: Future[Any]


class OwnThread(Executor):
    """Runs each function in a new daemon thread, so none waits for another and none keeps the process from ending."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **more: Any) -> Future[Any]:  # noqa: ANN401 - the function's own
        """Begin at once."""
        future: Future[Any] = Future()
        future.set_running_or_notify_cancel()
        threading.Thread(target=lambda: future.set_result(fn(*args, **more)), name="turn-wait", daemon=True).start()
        return future


class _HandlerThread(threading.Thread):
    """One call of a handler."""

    def __init__(self, handler: Callable[[BlockingContext], object], context: Context) -> None:
        super().__init__(name=f"turn of {context.self_id}", daemon=True)
        assert context.host.caller is not None, "turns have a scheduler"
        self._other, self._turn = context.host.caller.threads, context
        blocking = BlockingContext(context, self._wait, on_loop=False)
        self._call = lambda: call_hooked("handler", "", handler, blocking)
        self._variables = contextvars.copy_context()
        self._variables.run(IN_THREAD.set, blocking)
        self._requests: SimpleQueue[_Request | None] = SimpleQueue()
        self._answer: Future[Any] = Future()
        self._abandoned = False
        self.in_call = False
        self.interrupted = False
        """Its turn is cancelled, and the handler has not been told yet."""
        self.error: BaseException | None = None
        """What the handler raised."""

    def run(self) -> None:
        """Call the handler."""
        try:
            self._variables.run(self._call)
        except BaseException as error:  # noqa: BLE001 - it is raised again on the event loop
            self.error = error
        self._requests.put(None)

    async def next_request(self) -> _Request | None:
        """Wait until the handler wants something; None: it has ended."""
        # A simulated loop runs this in line. So the thread never runs beside it, and a seed always gives the same run.
        return await asyncio.get_running_loop().run_in_executor(OwnThread(), self._requests.get)

    def abandon(self) -> None:
        """Answer no more requests. The handler gets `asyncio.CancelledError`, as one that awaits would."""
        self._abandoned = True
        if not self._answer.done():
            self._answer.set_exception(asyncio.CancelledError())

    def _wait(self, call: Callable[[], Awaitable[Any]]) -> Any:  # noqa: ANN401 - the call's own
        if threading.current_thread() is not self:
            return self._other.wait(self._turn, call)
        if isinstance(sys.exception(), asyncio.CancelledError):
            self.interrupted = False  # a thread that it has waited for has told it
        # First the new future, then the look at the flag: `abandon` goes the other way, so one of them sees the other.
        self._answer = Future()
        if self._abandoned:
            raise asyncio.CancelledError
        self._requests.put(_Request(call, self._answer))
        return self._answer.result()


class BlockingTurns:
    """The threads of one participant's handlers.

    Args:
        tasks: Runs background tasks of the participant.
        freed: Called with an agent when the thread of its abandoned turn has ended.
    """

    def __init__(self, tasks: TaskSet, freed: Callable[[AgentHost], None]) -> None:
        self._tasks = tasks
        self._freed = freed
        self._room = asyncio.Semaphore(BLOCKING_TURNS_MAX)
        self._running: dict[AgentHost, _HandlerThread] = {}
        self.left_over: dict[AgentHost, None] = {}
        """Agents whose turn was abandoned while its thread still runs. They must begin no turn."""

    async def run(self, host: AgentHost, context: Context, handler: Callable[[BlockingContext], object]) -> None:
        """Run a handler to its end, and raise what it raises."""
        thread = _HandlerThread(handler, context)
        try:
            async with self._room:
                thread.start()
                self._running[host] = thread
                request = await thread.next_request()
            while request is not None:
                request = await self._serve(thread, request, context)
        finally:
            self._running.pop(host, None)
            thread.abandon()
        if thread.error is not None:
            raise thread.error
        if thread.interrupted:
            raise asyncio.CancelledError

    def interrupt(self, host: AgentHost, strands: Strands) -> bool:
        """Have a handler's next call raise `asyncio.CancelledError`. Returns False if its task is to be cancelled instead."""
        thread = self._running.get(host)
        if thread is not None:
            thread.interrupted = True
            strands.untold = lambda: thread.interrupted and not thread.in_call
        return thread is not None and not thread.in_call

    async def _serve(self, thread: _HandlerThread, request: _Request, context: Context) -> _Request | None:
        """Make one call for a handler, and wait for its next request. It takes no room while it waits for the call."""
        result, failure = None, None
        thread.in_call = True
        try:
            if thread.interrupted:
                raise asyncio.CancelledError  # noqa: TRY301 - as if the call had
            result = await request.call()
        except GeneratorExit:
            raise
        except BaseException as error:
            task = asyncio.current_task()
            if thread.interrupted and task is not None:
                thread.interrupted = False
                task.uncancel()
            if context.closed or task is None or task.cancelling():
                raise
            failure = error
        thread.in_call = False
        async with self._room:
            if failure is None:
                request.answer.set_result(result)
            else:
                request.answer.set_exception(failure)
            return await thread.next_request()

    def agents(self) -> set[str]:
        """Agents with a thread that runs."""
        return {host.id for host in (*self._running, *self.left_over)}

    def halt(self) -> None:
        """All running turns are abandoned. Their agents are `left_over` until their threads have ended."""
        for host in list(self._running):
            log.info("agent %s goes on when the blocking handler of its abandoned turn has returned", host.id)
            self.abandon(host)

    def abandon(self, host: AgentHost) -> None:
        """The same for one agent, if its handler blocks."""
        if (thread := self._running.pop(host, None)) is not None:
            thread.abandon()
            self.left_over[host] = None
            self._tasks.spawn(self._outlast(host, thread), name=f"abandoned {thread.name}")

    async def _outlast(self, host: AgentHost, thread: _HandlerThread) -> None:
        await asyncio.get_running_loop().run_in_executor(OwnThread(), thread.join)
        host.state.reset()
        del self.left_over[host]
        self._freed(host)
