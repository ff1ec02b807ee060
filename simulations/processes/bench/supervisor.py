"""Gives a benchmark a time limit, and ends all its processes however it ends.

A separate process supervises, so the limit also holds for a benchmark that hangs in native code.

Rules:
    * At the time limit, or on SIGINT, SIGTERM or SIGHUP, the benchmark's process group gets one SIGINT, as from
      Ctrl-C. Its own clean-up then stops its servers and deletes its folders.
    * If it is still running after a grace period, it is killed.
    * Once it has ended, all its remaining descendants are killed. Only Linux can find those that have left its process
      group.
"""

from __future__ import annotations

import ctypes
import os
import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

QUICK_SECONDS: Final = 30 * 60
"""Several times what the longest benchmark takes at its default size."""
FULL_SECONDS: Final = 3 * 60 * 60
"""For ``--full``, and for scripts that take their size as an argument."""
TIMED_OUT: Final = 124
"""The exit code at the time limit, as with ``timeout``."""
_GRACE_SECONDS: Final = 20
"""Enough to stop a few processes that each get 5 s to shut down."""
_INTERRUPTS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36


@contextmanager
def supervised(seconds: float = FULL_SECONDS, *, grace: float = _GRACE_SECONDS) -> Iterator[None]:
    """Fork, and run the block in the child. The parent supervises it, and then exits.

    Enter it first in a program's entry point, before any thread or process has started.
    """
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)  # orphaned descendants become our children, instead of init's
    # Signals wait until each side of the fork has its handlers.
    signal.pthread_sigmask(signal.SIG_BLOCK, _INTERRUPTS)
    if benchmark := os.fork():
        os.setpgid(benchmark, benchmark)  # as below, because either side may run first
        sys.exit(_Supervisor(benchmark, seconds, grace).run())
    # In the terminal's process group it would get Ctrl-C twice, and the second would interrupt its clean-up.
    os.setpgid(0, 0)
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a script's background jobs start with it ignored
    _prctl(_PR_SET_PDEATHSIG, signal.SIGINT)  # in case the supervisor is killed
    try:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _INTERRUPTS)
        yield
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


@contextmanager
def on_interrupt(handle: Callable[[int], None]) -> Iterator[None]:
    """Call `handle` with each SIGINT, SIGTERM and SIGHUP. An ignored signal stays ignored, so ``nohup`` works."""
    previous = {
        number: signal.signal(number, lambda received, _: handle(received))
        for number in _INTERRUPTS
        if signal.getsignal(number) is not signal.SIG_IGN
    }
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


class _Supervisor:
    """The parent of one benchmark. It sleeps until a signal or an exit, so it takes no CPU from the measurement."""

    def __init__(self, benchmark: int, seconds: float, grace: float) -> None:
        self._benchmark = benchmark
        self._seconds = seconds
        self._grace = grace
        self._stop_code = 0
        """The exit code that says why the benchmark was told to stop, or 0 if it was not."""

    def run(self) -> int:
        """Wait for the benchmark, kill what it has left, and return the exit code."""
        signal.signal(signal.SIGALRM, lambda *_: self._time_is_up())
        signal.setitimer(signal.ITIMER_REAL, self._seconds)
        with on_interrupt(lambda number: self._stop(128 + number)):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _INTERRUPTS)
            code = self._wait()
            signal.pthread_sigmask(signal.SIG_BLOCK, (*_INTERRUPTS, signal.SIGALRM))
        self._send(signal.SIGKILL)
        _kill_adopted()
        if self._stop_code == TIMED_OUT:
            sys.stderr.write(
                f"The benchmark was stopped at its time limit of {self._seconds:g} s. "
                "Run it with a smaller size, or when the machine is less busy.\n"
            )
        return self._stop_code or code

    def _wait(self) -> int:
        while True:
            pid, status = os.wait()  # also reaps the orphans that exit meanwhile
            if pid == self._benchmark:
                return 128 + os.WTERMSIG(status) if os.WIFSIGNALED(status) else os.WEXITSTATUS(status)

    def _stop(self, code: int) -> None:
        if not self._stop_code:
            self._stop_code = code
            signal.setitimer(signal.ITIMER_REAL, self._grace)
            self._send(signal.SIGINT)

    def _time_is_up(self) -> None:
        if self._stop_code:
            self._send(signal.SIGKILL)
        else:
            self._stop(TIMED_OUT)

    def _send(self, number: int) -> None:
        with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group that has only zombies
            os.killpg(self._benchmark, number)


def _kill_adopted() -> None:
    """Kill one generation at a time. Each death makes the next generation our children."""
    while children := list(_children()):
        for pid in children:
            os.kill(pid, signal.SIGKILL)
        for pid in children:
            os.waitpid(pid, 0)


def _children() -> Iterator[int]:
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # it has just exited
            _state, parent, *_ = (process / "stat").read_bytes().rpartition(b")")[2].split()
            if int(parent) == os.getpid():
                yield int(process.name)


def _prctl(option: int, value: int) -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(option, ctypes.c_ulong(value))
