"""Notes at each moment whether the code of one turn runs or waits, so that a death can be laid at the right door.

A turn's code runs in its tasks, in the thread of a blocking handler, in threads of steps, and in what it gives to a
`ThreadPoolExecutor`, as ``asyncio.to_thread`` does. A profile function sees when it calls something that only waits, such as
``time.sleep`` or a socket's ``recv``. That makes Python code several times slower, so only suspects are watched.

Other processes and bare threads that a turn starts are not seen. A wait inside of a library that is written in C looks like
running.
"""

from __future__ import annotations

import io
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial, wraps
from threading import get_ident
from typing import TYPE_CHECKING, Any, Final, TypeVar

from participant.agents.failures.deaths import State

if TYPE_CHECKING:
    from collections.abc import Callable

    from participant.runtime.disk.marks import Slot

T = TypeVar("T")

WATCH: Final[ContextVar[Watch | None]] = ContextVar("cleancut watch", default=None)
"""The watch of the turn to which the running code belongs."""

_WAITS: Final = frozenset({
    "sleep", "acquire", "get", "wait", "waitpid", "wait4", "select", "poll", "control", "pause", "flock", "input",
    "accept", "_accept", "connect", "getaddrinfo", "do_handshake", "recv", "recv_into", "recvfrom", "send", "sendall",
    "read", "readline", "open", "close", "write", "flush", "print", "fsync", "fdatasync",
})  # fmt: skip
"""Built-in functions in which a thread waits for something else."""
_ENDS: Final = frozenset({"_exit", "kill", "killpg", "raise_signal", "pthread_kill"})


class Watch:
    """The watch over one message's turn.

    Args:
        slot: Has the message's mark.
        steps: Returns how many steps the turn has finished.
    """

    def __init__(self, slot: Slot, steps: Callable[[], int]) -> None:
        self._slot: Slot | None = slot
        self._steps = steps
        self._threads: set[int] = set()
        """Those in which the turn's code runs now."""
        self._ends = False
        _watch_pools()

    def end(self) -> None:
        """Leave the slot alone from now on. Tasks and threads may outlive their turn."""
        self._slot = None

    def run(self, function: Callable[..., T], /, *arguments: Any, **keywords: Any) -> T:  # noqa: ANN401 - the function's own
        """Run code of the turn in this thread."""
        if self._slot is None:
            return function(*arguments, **keywords)
        profiled = sys.getprofile() is None  # the program's own profiler stays
        self._note(runs=True)
        if profiled:
            sys.setprofile(self._profile)
        try:
            return function(*arguments, **keywords)
        finally:
            if profiled:
                sys.setprofile(None)
            self._note(runs=False)

    def _profile(self, _frame: object, event: str, called: Any) -> None:  # noqa: ANN401 - depends on the event
        if event == "c_call" and called.__name__ in _WAITS and not _reads_file(called):
            self._note(runs=False)
        elif event in {"c_call", "c_return", "c_exception"} and called.__name__ in _ENDS:
            self._ends = event == "c_call"
            self._note(runs=True)
        elif get_ident() not in self._threads:
            self._note(runs=True)

    def _note(self, *, runs: bool) -> None:
        threads, slot = self._threads, self._slot
        (threads.add if runs else threads.discard)(get_ident())
        if slot is not None:
            slot.set_steps(self._steps())
            slot.set_state(State.ENDS if self._ends else State.RUNS if threads else State.WAITS)


def watched(work: Callable[..., T]) -> Callable[..., T]:
    """Work for another thread, under the watch of the turn that runs here, if that has one."""
    watch = WATCH.get()
    return work if watch is None else partial(_in_thread, watch, work)


def _in_thread(watch: Watch, work: Callable[..., T], /, *arguments: Any, **keywords: Any) -> T:  # noqa: ANN401 - the work's own
    before = WATCH.set(watch)
    try:
        return watch.run(work, *arguments, **keywords)
    finally:
        WATCH.reset(before)


def _reads_file(called: Any) -> bool:  # noqa: ANN401 - a built-in function
    """Reading a pipe or a socket is a wait. Reading a whole file is a common way to run out of memory."""
    source = called.__self__
    with suppress(OSError, ValueError):
        return called.__name__ == "read" and isinstance(source, io.IOBase) and source.seekable()
    return False


@cache
def _watch_pools() -> None:
    """Python has no hook for work that goes to a pool. This happens only in a process whose predecessor has died."""
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(submit)
    def watching(pool: ThreadPoolExecutor, work: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:  # noqa: ANN401 - as above
        # A subclass may send its work to another interpreter.
        return submit(pool, watched(work) if type(pool) is ThreadPoolExecutor else work, *arguments, **keywords)

    ThreadPoolExecutor.submit = watching  # type: ignore[assignment,method-assign]
