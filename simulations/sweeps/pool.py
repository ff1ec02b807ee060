"""Runs seeds on this machine's cores, in processes that each run one seed after the other.

The standard library's pool breaks when one of its processes dies, and does not say which task was the cause. Here each
process has a pipe and at most one seed. When the pipe ends, the seed is reported, and a new process takes the dead
one's place. A process whose seed exceeds the timeout is killed and replaced in the same way.
"""

from __future__ import annotations

import math
import signal
import time
from multiprocessing import get_context
from multiprocessing.connection import wait
from typing import TYPE_CHECKING, Any, Final

from coordinator.cli.exits import Exit, Failure
from simulations.sweeps.seeds import lost, timed_out

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator
    from multiprocessing.connection import Connection
    from multiprocessing.context import SpawnProcess

    from simulations.run import Outcome


TICK_SECONDS: Final = 0.5
_END_SECONDS: Final = 5
_READY: Final = "ready"


class _Worker:
    """A worker process, and the seed that it runs."""

    def __init__(self, mutant: str, run_one: Callable[[int, str], object]) -> None:
        # Spawned, not forked, because a run must not depend on its parent's memory.
        context = get_context("spawn")
        self.pipe, child_end = context.Pipe()
        self.seed: int | None = None
        self.deadline = math.inf
        self.ready = False
        self.process: SpawnProcess = context.Process(target=_work, args=(child_end, mutant, run_one), daemon=True)
        self.process.start()
        child_end.close()  # so that the pipe ends with the process

    def kill(self) -> None:
        """End a process that hangs."""
        self.process.kill()
        self.process.join(_END_SECONDS)
        self.pipe.close()

    def how_it_ended(self) -> str:
        """Describe how the process exited."""
        self.process.join(_END_SECONDS)
        return describe_exit(self.process.exitcode)


def describe_exit(code: int | None) -> str:
    """Describe a process's exit code, which is None if it still runs."""
    if code is None:
        return "has closed its pipe"
    if code >= 0:
        return f"ended with exit code {code}"
    name = signal.Signals(-code).name
    return f"was killed by {name}{' (out of memory?)' if name == 'SIGKILL' else ''}"


def run_here[Result](
    seeds: Iterator[int],
    *,
    jobs: int,
    mutant: str = "",
    run_one: Callable[[int, str], Result],
    timeout: float = math.inf,
) -> Generator[Result | Outcome | None]:
    """Yield outcomes as they arrive, and None after a moment without one.

    Args:
        seeds: Consumed as processes become free. Running seeds still finish after it is exhausted.
        jobs: Number of processes.
        mutant: A mutant.
        run_one: Runs one seed. If its process dies, an `Outcome` says so.
        timeout: Real seconds after which a seed counts as hung.

    Raises:
        Failure: A worker process exited during startup.
    """
    workers: list[_Worker] = []
    more = True
    try:
        while True:
            for worker in list(workers):
                if worker.seed is not None and time.monotonic() > worker.deadline and not worker.pipe.poll():
                    workers.remove(worker)
                    worker.kill()
                    yield timed_out(worker.seed, timeout)
            while more and len(workers) < jobs:
                workers.append(_Worker(mutant, run_one))
            if not more and all(worker.seed is None for worker in workers):
                return
            pipes: dict[Any, _Worker] = {worker.pipe: worker for worker in workers}
            readable = wait(list(pipes), TICK_SECONDS)
            if not readable:
                yield None
            for pipe in readable:
                worker = pipes[pipe]
                try:
                    answer = worker.pipe.recv()
                except EOFError, OSError:
                    workers.remove(worker)
                    cause = worker.how_it_ended()
                    if not worker.ready:
                        raise Failure(Exit.REFUSED, f"a process of the sweep {cause} before it began") from None
                    if worker.seed is not None:
                        yield lost(worker.seed, cause)
                    continue
                worker.ready = True
                worker.seed = None
                if answer != _READY:
                    yield answer
                seed = next(seeds, None) if more else None
                if seed is None:
                    more = False
                else:
                    worker.seed = seed
                    worker.deadline = time.monotonic() + timeout
                    worker.pipe.send(seed)
    finally:
        for worker in workers:
            worker.process.terminate()
        for worker in workers:
            worker.process.join(_END_SECONDS)
            worker.pipe.close()


def _work(pipe: Connection, mutant: str, run_one: Callable[[int, str], object]) -> None:
    """Main function of a worker process."""
    # Ctrl-C reaches all processes of a terminal. This one ignores it, and the parent ends it.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        pipe.send(_READY)
        while True:
            pipe.send(run_one(pipe.recv(), mutant))
    except EOFError, BrokenPipeError, ConnectionResetError:
        return  # the parent has ended
