"""Notes at each moment whether the code of one turn runs or waits, so that a death can be laid at the right door.

A turn's code runs in its tasks, in the thread of a blocking handler, in threads of steps, in what it gives to a
`ThreadPoolExecutor`, as ``asyncio.to_thread`` does, and in threads that it starts. A profile function sees when it calls
something that only waits, such as ``time.sleep`` or a socket's ``recv``. That makes Python code several times slower, so
only suspects are watched. A wait inside of a library that is written in C looks like running.

A child process of `subprocess` or `multiprocessing` counts as running while it lives: if it takes too much memory, a
container is ended as a whole. Such children and threads may be servers that idle, so they do not count while the turn only
waits for a person, another agent or time.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial, wraps
from threading import Thread, get_ident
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
_WATCH_THEIR_WORK: Final = frozenset({"participant", "protocol", "coordinator", "concurrent", "asyncio"})
"""Packages whose threads serve all turns. What a turn gives them to do is watched piece by piece."""
_watches: Final[set[Watch]] = set()
"""Those that have not ended."""


class Watch:
    """The watch over one message's turn.

    Args:
        slot: Has the message's mark.
        steps: Returns how many steps the turn has finished.
        only_waits: Returns whether the turn waits for questions, calls or ``ctx.sleep``, and for no step.
    """

    def __init__(self, slot: Slot, steps: Callable[[], int], only_waits: Callable[[], bool]) -> None:
        self._slot: Slot | None = slot
        self._steps = steps
        self._only_waits = only_waits
        self._threads: set[int] = set()
        """Those in which the turn's code runs now."""
        self._started: set[int] = set()
        """Threads that work for the turn, and that a turn has started itself."""
        self._children: set[int] = set()
        self._ends = False
        self._process = os.getpid()
        _watches.add(self)
        _install_hooks()

    def end(self) -> None:
        """Leave the slot alone from now on. Tasks and threads may outlive their turn."""
        self._slot = None
        _watches.discard(self)

    def run(self, function: Callable[..., T], /, *arguments: Any, **keywords: Any) -> T:  # noqa: ANN401 - the function's own
        """Run code of the turn in this thread."""
        if self._slot is None:
            return function(*arguments, **keywords)
        profiled = sys.getprofile() is None  # the program's own profiler stays
        self._note(runs=True)
        if profiled:
            sys.setprofile(self.profile)
        try:
            return function(*arguments, **keywords)
        finally:
            if profiled:
                sys.setprofile(None)
            self._note(runs=False)

    def child_started(self, pid: int) -> None:
        """The turn has started a process."""
        self._children.add(pid)

    def thread_works(self, *, works: bool) -> None:
        """This thread, which a turn has started, begins or ceases to work for this turn."""
        (self._started.add if works else self._started.discard)(get_ident())
        self._note(runs=works)

    def profile(self, _frame: object, event: str, called: Any) -> None:  # noqa: ANN401 - depends on the event
        """See `sys.setprofile`."""
        if event == "c_call" and called.__name__ in _WAITS and not _works(called):
            self._note(runs=False)
        elif event in {"c_call", "c_return", "c_exception"} and called.__name__ in _ENDS:
            self._ends = event == "c_call"
            self._note(runs=True)
        elif get_ident() not in self._threads:
            self._note(runs=True)

    def _note(self, *, runs: bool) -> None:
        if os.getpid() != self._process:
            sys.setprofile(None)  # a forked child shares the file of marks, and its end is not its parent's
            return
        threads, slot = self._threads, self._slot
        (threads.add if runs else threads.discard)(get_ident())
        if slot is not None:
            slot.set_steps(self._steps())
            slot.set_state(State.ENDS if self._ends else State.RUNS if self._runs() else State.WAITS)

    def _runs(self) -> bool:
        if self._threads - self._started:
            return True
        self._children.difference_update([pid for pid in tuple(self._children) if not _lives(pid)])
        return bool(self._threads or self._children) and not self._only_waits()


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


def _in_own_thread(watch: Watch, run: Callable[[], None]) -> None:
    """Watch a thread that a turn has started. It may be of a pool such as anyio's, which runs work with its giver's variables."""
    serves: Watch | None = None

    def serve(now: Watch | None) -> None:
        nonlocal serves
        for each in filter(None, (serves, now)):
            each.thread_works(works=each is now)
        serves = now

    def profile(frame: object, event: str, called: object) -> None:
        if (now := WATCH.get()) is not serves:
            serve(now)
        if not _watches:
            sys.setprofile(None)
        elif now is not None:
            now.profile(frame, event, called)

    WATCH.set(watch)
    if sys.getprofile() is None:
        sys.setprofile(profile)
    try:
        run()
    finally:
        sys.setprofile(None)
        serve(None)


def _lives(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def _works(called: Any) -> bool:  # noqa: ANN401 - a built-in function
    """Whether a function only has the name of a wait, as a dict's ``get`` has that of a queue's.

    Reading a pipe or a socket is a wait. Reading a whole file is a common way to run out of memory.
    """
    source = called.__self__
    if isinstance(source, (dict, ContextVar)):
        return True
    with suppress(OSError, ValueError):
        return called.__name__ == "read" and isinstance(source, io.IOBase) and source.seekable()
    return False


@cache
def _install_hooks() -> None:
    """Python has none for work that goes to other threads and processes. Only a process whose predecessor has died does this."""
    from multiprocessing.process import BaseProcess

    _hook_pools()
    _hook_threads()
    _hook_children(subprocess.Popen, "__init__")
    _hook_children(BaseProcess, "start")


def _hook_threads() -> None:
    start = Thread.start

    @wraps(start)
    def watching(thread: Thread) -> None:
        starter = sys._getframe(1).f_globals.get("__name__", "")  # noqa: SLF001 - as warnings does
        if (watch := WATCH.get()) in _watches and starter.partition(".")[0] not in _WATCH_THEIR_WORK:
            thread.run = partial(_in_own_thread, watch, thread.run)  # type: ignore[method-assign]
        start(thread)

    Thread.start = watching  # type: ignore[assignment,method-assign]


def _hook_children(cls: type, method: str) -> None:
    start = getattr(cls, method)

    @wraps(start)
    def watching(child: Any, /, *arguments: Any, **keywords: Any) -> None:  # noqa: ANN401 - the method's own
        start(child, *arguments, **keywords)
        if (watch := WATCH.get()) is not None:
            watch.child_started(child.pid)

    setattr(cls, method, watching)


def _hook_pools() -> None:
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @wraps(submit)
    def watching(pool: ThreadPoolExecutor, work: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:  # noqa: ANN401 - as above
        # A subclass may send its work to another interpreter.
        return submit(pool, watched(work) if type(pool) is ThreadPoolExecutor else work, *arguments, **keywords)

    ThreadPoolExecutor.submit = watching  # type: ignore[assignment,method-assign]
