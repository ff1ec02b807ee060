"""Runs a Dask worker's seeds in a child process, because Dask cannot stop a task that hangs.

The child sets an alarm whose signal ends it, so it stops even if its worker has died. `multiprocessing` cannot start
it: Dask's workers are daemonic processes, which may have no children.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import sys
from multiprocessing.connection import Connection, Pipe
from threading import Lock
from typing import TYPE_CHECKING, TypeVar, cast

from simulations.sweeps.pool import describe_exit
from simulations.sweeps.seeds import lost, timed_out

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.run import Outcome

_Result = TypeVar("_Result")


class SeedProcess:
    """A child that runs one seed at a time. It is reused, because importing the simulator takes longer than a seed."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._child: tuple[subprocess.Popen[bytes], Connection] | None = None

    def run(self, run_one: Callable[[int], _Result], seed: int, timeout: float) -> _Result | Outcome:
        """Return the seed's result, or an `Outcome` that says how its process has ended."""
        with self._lock:
            if self._child is None:
                self._child = _start()
            _, pipe = self._child
            try:
                pipe.send((run_one, seed, timeout))
                return cast("_Result", pipe.recv())
            except EOFError, OSError:
                code = self.close()
            if code == -signal.SIGALRM:
                return timed_out(seed, timeout)
            return lost(seed, describe_exit(code))

    def close(self) -> int | None:
        """End the child, if there is one, and return its exit code."""
        if self._child is None:
            return None
        process, pipe = self._child
        self._child = None
        pipe.close()
        return process.wait()


def _start() -> tuple[subprocess.Popen[bytes], Connection]:
    pipe, child_end = Pipe()
    with child_end:
        process = subprocess.Popen(  # noqa: S603 - this interpreter and this module
            [sys.executable, "-P", "-m", __name__, str(child_end.fileno())],
            pass_fds=[child_end.fileno()],
            env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        )
    return process, pipe


def _serve(pipe: Connection) -> None:
    try:
        while True:
            run_one, seed, timeout = pipe.recv()
            if math.isfinite(timeout):
                signal.setitimer(signal.ITIMER_REAL, timeout)
            result = run_one(seed)
            signal.setitimer(signal.ITIMER_REAL, 0)
            pipe.send(result)
    except EOFError, ConnectionError:
        return  # the worker has ended


if __name__ == "__main__":
    _serve(Connection(int(sys.argv[1])))
