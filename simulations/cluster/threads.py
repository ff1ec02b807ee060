"""Simulated threads, which block in the store and take virtual time.

A job starts after a delay and runs within one event. Its caller gets the outcome later, or never if the response is
lost. While the store hangs, jobs do not start. They run when it recovers, even if their callers have given up.
"""

from __future__ import annotations

from collections import deque
from concurrent.futures import Executor, Future
from functools import partial
from typing import TYPE_CHECKING, Any

from participant.runtime.persistence.disk.log_files import LogFiles
from participant.runtime.persistence.disk.turn_base import write_base
from protocol.errors import StoreError
from simulations.cluster.loop import Killed
from simulations.world.event_queue import MS, SECOND
from simulations.world.storage.local_disk import SimulatedFolder
from simulations.world.storage.log_disk import ProcessDied
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.world.event_queue import Process
    from simulations.world.prng import Prng
    from simulations.world.storage.local_disk import LocalDisk


class SimulatedThreads(Executor):
    """A pool of threads of one process."""

    def __init__(self, cluster: SimulatedCluster, process: Process, random: Prng, count: int) -> None:
        self._cluster = cluster
        self._process = process
        self._random = random
        self._free = count
        self._waiting: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._writing: dict[int, Callable[[], Any]] = {}
        """Local disk operations in progress, by number."""
        self._number = 0

    def submit(self, fn: Callable[..., Any], /, *args: Any, **more: Any) -> Future[Any]:  # noqa: ANN401 - the function's own
        """Begin when a thread is free, as in a real pool."""
        future: Future[Any] = Future()
        self._waiting.append((future, partial(fn, *args, **more)))
        self._begin()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:  # noqa: FBT001, FBT002 - as its base
        """Cancel queued jobs if requested. Running jobs continue."""
        while cancel_futures and self._waiting:
            self._waiting.popleft()[0].cancel()

    def _begin(self) -> None:
        while self._waiting and self._free:
            future, work = self._waiting.popleft()
            if future.set_running_or_notify_cancel():
                self._free -= 1
                at = self._process.now + self._cluster.store.delay()
                on_disk = not self._cluster.options.database and _on_disk(work)
                if on_disk and self._cluster.options.turns:
                    self._number += 1
                    self._writing[self._number] = work
                    work = partial(self._written, self._number)
                elif on_disk:
                    work = partial(self._unless_too_late, self._cluster.disk_of(self._process.name).power_losses, work)
                self._cluster.world.at(at, self._random, self._due_on_disk if on_disk else self.due, future, work)
        if self._waiting:
            self._cluster.probes.hit("driver.threads_all_busy")

    def _written(self, number: int) -> Any:  # noqa: ANN401 - the work's own
        work = self._writing.pop(number, None)
        if work is None:
            raise ProcessDied
        return work()

    def _unless_too_late(self, stops: int, work: Callable[[], Any]) -> Any:  # noqa: ANN401 - the work's own
        """Run a write. That of a dead process may still reach the disk, but not after a power loss or a restart."""
        cluster = self._cluster
        process = self._process
        if not process.alive and (
            cluster.disk_of(process.name).power_losses != stops or cluster.processes.get(process.name) is not process
        ):
            raise ProcessDied
        return work()

    def die(self, disk: LocalDisk) -> None:
        """Apply the pending writes of a killed process completely, partially or not at all."""
        writing = self._writing
        self._writing = {}
        for work in writing.values():
            if not self._random.chance(1, 2):
                continue
            for files in disk.logs.values():
                files.die_soon(1 + self._random.below(4))
            self._outcome(work)
            for files in disk.logs.values():
                files.die_at = None

    def _due_on_disk(self, future: Future[Any], work: Callable[[], Any]) -> None:
        """Run a job on the process's own disk, once that has space."""
        world = self._cluster.world
        full_until = self._cluster.disk_of(self._process.name).full_until
        if world.now < full_until:
            world.at(full_until, self._random, self._due_on_disk, future, work)
        else:
            self.due(future, work)

    def due(self, future: Future[Any], work: Callable[[], Any]) -> None:
        """Run a job whose latency has elapsed, or suspend it while the store hangs."""
        cluster = self._cluster
        process = self._process
        if cluster.hangs(process.name):
            cluster.probes.hit("store.hung")
            cluster.park(process.name, partial(self.due, future, work))
        elif process.alive:
            process.enter(self._run, future, work)
        elif not cluster.options.disk and self._random.chance(1, 2):
            # A request to a remote store is already on its way, even if the process dies.
            cluster.probes.hit("store.put_of_the_dead")
            self._outcome(work)

    def _run(self, future: Future[Any], work: Callable[[], Any]) -> None:
        cluster = self._cluster
        process = self._process
        with cluster.acts(process):
            if cluster.options.database and cluster.fleet.server.needs_thread(process):
                cluster.fleet.server.run(process, partial(self._outcome, work), partial(self._ran, future))
                return
            outcome = self._outcome(work)
        self._ran(future, outcome)

    def _ran(self, future: Future[Any], outcome: tuple[Any, BaseException | None]) -> None:
        if self._process.is_gone():
            return
        (result, error), late = outcome, 0
        if isinstance(error, StoreError) and error.errno_name == "ETIMEDOUT":
            late = SECOND + self._random.below(500 * MS)
        self._cluster.world.at(
            self._process.now + late, self._random, self._process.enter, self._end, future, result, error
        )

    @staticmethod
    def _outcome(work: Callable[[], Any]) -> tuple[Any, BaseException | None]:
        try:
            return work(), None
        except Violation:
            raise
        except (Exception, Killed, ProcessDied) as error:  # noqa: BLE001 - it is given to whoever waits
            return None, error

    def _end(self, future: Future[Any], result: Any, error: BaseException | None) -> None:  # noqa: ANN401 - the work's own
        self._free += 1
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)
        self._begin()


def _on_disk(work: Callable[[], Any]) -> bool:
    """Whether a thread works on the process's own disk, so that its work ends with the process."""
    called: Any = work
    while isinstance(called, partial):
        # `asyncio.to_thread` wraps what it is given into a context.
        called = called.args[0] if called.args and callable(called.args[0]) else called.func
    return called is write_base or isinstance(getattr(called, "__self__", None), LogFiles | SimulatedFolder)
