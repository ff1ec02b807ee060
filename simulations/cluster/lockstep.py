"""Real threads that run in lockstep with the simulator, for code that blocks (such as ``ctx.blocking``).

Either the simulator or one such thread runs, never both, so the run stays deterministic.
"""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from participant.runtime.execution.calls.other_threads import ThreadBridge
from simulations.cluster.event_loop import RealWorldError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from concurrent.futures import Future

    from simulations.cluster.event_loop import SimulatedLoop


class Lockstep(threading.Thread):
    """One function in a real thread. Its ``time.sleep`` is virtual, and is added to the time at which it ends.

    Args:
        loop: The event loop of the owning process.
        work: The function to run.
        seconds: Its minimum virtual duration.
    """

    def __init__(self, loop: SimulatedLoop, work: Callable[[], Any], seconds: float) -> None:
        super().__init__(name="simulated thread", daemon=True)
        self._loop = loop
        self._work = work
        self._slept = [seconds]
        self._resume, self._yielded = threading.Semaphore(0), threading.Semaphore(0)
        self._dropped = self.ended = False
        self.result: Any = None
        self._error: BaseException | None = None
        self.future: asyncio.Future[Any] = loop.create_future()
        self.start()

    def run(self) -> None:
        """Call the function."""
        self._resume.acquire()
        try:
            self.result = self._work()
        except BaseException as error:  # noqa: BLE001 - it is given to whoever awaits
            self._error = error
        self.ended = True
        self._yielded.release()

    def advance(self) -> None:
        """Run the thread until it finishes or blocks in `wait_for`."""
        sleep = time.sleep

        def virtual_sleep(seconds: float, /) -> None:
            (self._slept.append if threading.current_thread() is self else sleep)(seconds)

        time.sleep = virtual_sleep  # type: ignore[assignment]  # only with the types that are usual
        try:
            with self._loop.lent_to(self):
                self._resume.release()
                self._yielded.acquire()
        finally:
            time.sleep = sleep
        if self.ended and not self._dropped:
            self._loop.call_later(sum(self._slept), self._end)

    def _end(self) -> None:
        if not self.future.done() and self._error is None:
            self.future.set_result(self.result)
        elif not self.future.done() and self._error is not None:
            self.future.set_exception(self._error)

    def wait_for(self, answer: Future[Any]) -> Any:  # noqa: ANN401 - the call's own
        """Yield to the simulator until `answer` completes. Call this only from the thread itself."""
        if not self._dropped:
            answer.add_done_callback(lambda _: self._loop.call_soon(self.advance))
            self._yielded.release()
            self._resume.acquire()
        if self._dropped:
            raise asyncio.CancelledError
        return answer.result()

    def drop(self) -> None:
        """Cancel and unwind the thread at the end of the run."""
        self._dropped = True
        if not self.ended:
            self.advance()
        if asyncio.iscoroutine(self.result):
            self.result.close()


def own_thread() -> Lockstep:
    """Return the current lockstep thread. Raises `RealWorldError` in any other thread, or in a nested event loop."""
    thread = threading.current_thread()
    if not isinstance(thread, Lockstep) or asyncio._get_running_loop() is not None:  # noqa: SLF001 - the public one raises
        raise RealWorldError(
            "in a simulated world, only the threads of asyncio.to_thread, of run_in_executor and of "
            "steps can use ctx.blocking, and not from an event loop of their own"
        )
    return thread


@contextmanager
def calls_in_lockstep() -> Iterator[None]:
    """Patch ``ctx.blocking`` so that a thread waiting for a call yields to the simulator."""
    threads: Any = ThreadBridge
    submit, result_of = threads._submit, threads.result_of  # noqa: SLF001 - every call of a thread passes here

    def checked(self: ThreadBridge, context: object, call: object) -> object:
        own_thread()
        return submit(self, context, call)

    threads._submit, threads.result_of = checked, lambda _, answer: own_thread().wait_for(answer)  # noqa: SLF001 - as above
    try:
        yield
    finally:
        threads._submit, threads.result_of = submit, result_of  # noqa: SLF001 - as above
