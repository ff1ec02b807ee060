"""The event loop of a simulated driver: `SimulatedLoop` plus simulated threads and in-memory connections.

An exception in a callback is a bug and fails the run. A process can be killed while its own code is executing, at a
failpoint or inside a system call. `Killed` is raised there, and production code never swallows it.
"""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from participant.agents.replay.lanes import LANE, NO_LANE
from participant.agents.steps.rules import IN_STEP
from participant.runtime.execution.scheduling.blocking import OwnThread
from participant.state.fields import TURN_CONTEXT
from simulations.cluster.event_loop import SimulatedLoop
from simulations.cluster.lockstep import Lockstep
from simulations.world.event_queue import SECOND, US

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.threads import SimulatedThreads
    from simulations.world.event_queue import Process
    from simulations.world.prng import Prng

_STEP_NS_MAX: Final = 20 * US
_THREAD_NS_MAX: Final = 20_000 * US


class Killed(BaseException):
    """Unwinds the stack of a process that was killed while executing."""


class DriverLoop(SimulatedLoop):
    """The loop of one process."""

    def __init__(self, cluster: SimulatedCluster, process: Process, random: Prng) -> None:
        """Create an idle loop.

        Args:
            cluster: Tracks which process is executing.
            process: The owning process.
            random: Chooses among runnable tasks.
        """
        super().__init__(process, random, step_ns=min(cluster.options.turn_ns, _STEP_NS_MAX))
        self._cluster = cluster
        self.owner = process
        self.threads: SimulatedThreads
        """Threads for ``asyncio.to_thread``; set by the owner."""
        self._returned: list[Any] = []
        """Coroutines returned by synchronous step functions. They need closing if the process dies before awaiting."""
        self._lockstep: list[Lockstep] = []
        """Threads of users' code that may take steps."""
        self.when_dropped: dict[object, Callable[[], None]] = {}
        """Open connection -> what the kernel does with it when the process dies."""
        cluster.loops.append(self)

    def drop(self) -> None:
        """The process was killed: nothing runs any more, and its connections are reset."""
        super().drop()
        connections = self.when_dropped
        self.when_dropped = {}
        for reset in connections.values():
            reset()

    async def connect_accepted_socket(  # type: ignore[override]  # a connection in memory stands for the socket
        self, protocol_factory: Callable[[], asyncio.BaseProtocol], sock: object, **_: object
    ) -> None:
        """Serve a connection of `simulations.cluster.api.connections`. A real socket is refused."""
        if not isinstance(sock, asyncio.Transport):
            self._refuse("connect_accepted_socket")
        sock.set_protocol(protocol := protocol_factory())
        protocol.connection_made(sock)

    def close(self) -> None:
        super().close()
        while self._lockstep:
            self._lockstep.pop().drop()
        while self._returned:
            self._returned.pop().close()

    def _step(self) -> None:
        # The same as `acts`, written out here because this runs for each callback.
        cluster = self._cluster
        before = cluster.acting
        cluster.acting = self.owner
        try:
            super()._step()
        finally:
            cluster.acting = before

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """End the run if a callback raised. Complaints of asyncio about forgotten tasks do not count."""
        error = context.get("exception")
        if error is not None and "handle" in context and not isinstance(error, Killed):
            self.fail(error)

    def run_in_executor(  # type: ignore[override]  # as its base
        self,
        executor: object,
        func: Callable[..., Any],
        *args: Any,  # noqa: ANN401 - the function's own
    ) -> asyncio.Future[Any]:
        """Run a function in a simulated thread: it takes time, and other events happen meanwhile."""
        if isinstance(executor, OwnThread):
            return super().run_in_executor(executor, func, *args)  # a blocking handler must not run beside the world
        cluster = self._cluster
        if (cluster.options.workload == "user" or cluster.workload.real_threads) and _belongs_to_turn(executor):
            thread = Lockstep(self, partial(func, *args), self._random.below(_THREAD_NS_MAX) / SECOND)
            self._lockstep = [other for other in self._lockstep if not other.future.done() or not other.ended] + [
                thread
            ]
            thread.advance()
            return thread.future
        if IN_STEP.get():
            return self._step_in_thread(partial(func, *args))
        return asyncio.wrap_future(self.threads.submit(func, *args), loop=self)

    def _step_in_thread(self, work: Callable[[], Any]) -> asyncio.Future[Any]:
        """Run a synchronous step function now, and deliver its result after its virtual sleeps plus a random delay.

        Unlike the product's own threads, it does not wait for the store, and never runs after its process has died.
        """
        future = self.create_future()
        slept = [self._random.below(_THREAD_NS_MAX) / SECOND]
        sleep = time.sleep
        thread_id = threading.get_ident()

        def virtual_sleep(seconds: float, /) -> None:
            (slept.append if threading.get_ident() == thread_id else sleep)(seconds)

        end: Callable[[], None]
        time.sleep = virtual_sleep  # type: ignore[assignment]  # only with the types that are usual
        task = asyncio.current_task(self)
        assert task is not None, "a step runs in a task"
        asyncio._leave_task(self, task)  # noqa: SLF001 - a thread has no task and no loop, and may run its own
        asyncio._set_running_loop(None)  # noqa: SLF001 - as above
        try:
            result = work()
            if asyncio.iscoroutine(result):
                self._returned.append(result)
            end = partial(future.set_result, result)
        except (Exception, SystemExit) as error:  # noqa: BLE001 - it is given to whoever awaits
            end = partial(future.set_exception, error)
        finally:
            asyncio._set_running_loop(self)  # noqa: SLF001 - as above
            asyncio._enter_task(self, task)  # noqa: SLF001 - as above
            time.sleep = sleep
        self.call_later(sum(slept), lambda: None if future.done() else end())
        return future


def _belongs_to_turn(executor: object) -> bool:
    """Whether this thread belongs to a handler, or to a step that may run nested steps."""
    in_turn = TURN_CONTEXT.get() is not None and LANE.get() is not NO_LANE
    return in_turn and (isinstance(executor, ThreadPoolExecutor | None) or bool(IN_STEP.get()))
