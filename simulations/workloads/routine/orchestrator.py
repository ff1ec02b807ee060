"""Starts and stops workers as Kubernetes would, one operation at a time.

An operation is a generator that yields whenever it has to wait, and is resumed at the next poll. The orchestrator never
repairs anything: a worker that does not join, does not shut down or exits by itself fails the run.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from protocol.errors import SnapshotError
from protocol.limits import LEAVE_SECONDS
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream
from simulations.world.topologies import names_of
from simulations.world.violations import LivenessViolation, Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Fault

POLL_NS: Final = 100 * MS
_TIMEOUT_NS: Final = 45 * SECOND
"""Longer than a worker's grace period."""
_IDLE_NS: Final = 500 * MS
"""A canary that has been idle this long has recorded the results of its steps."""


class Orchestrator:
    """The orchestrator of one run."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._random = stream(cluster.options.seed, "orchestrator")
        self.workers = names_of(cluster.options)
        """The workers that should be running, oldest first."""
        self._free_names = deque(cluster.spares)
        self.is_new = dict.fromkeys(self.workers, False)
        """Whether each worker has the new release."""
        self._processes: dict[str, ParticipantProcess] = {}
        self.holds_traffic = False
        """No orders are submitted, so that a canary becomes idle."""
        self._operations: deque[Iterator[None]] = deque([self._wait_ready(list(self.workers))])
        cluster.world.after(POLL_NS, self._random, self._poll)

    @property
    def busy(self) -> bool:
        """Whether an operation is running or queued."""
        return bool(self._operations)

    def submit(self, fault: Fault) -> None:
        """Queue the operation that a fault names (see `simulations.faults.routine`)."""
        match fault.kind:
            case "roll-forward" | "roll-back":
                operation = self._roll(fault, new=fault.kind == "roll-forward")
            case "scale-up":
                operation = self._scale_up()
            case "scale-down":
                operation = self._scale_down(fault.nth)
            case "canary":
                operation = self._crash_canary(fault.for_ns)
            case "unreachable-joiner":
                operation = self._join_unreachable(fault.for_ns)
            case _:
                raise ValueError(f"{fault.kind!r} is not a routine operation")
        self._operations.append(operation)

    def watch(self, process: ParticipantProcess) -> None:
        """Remember a worker's first process. The simulated supervisor would hide its exit by starting another."""
        self._processes.setdefault(process.name, process)

    def _poll(self) -> None:
        for name in self.workers:
            process = self._processes.get(name)
            if process is not None and not process.alive:
                raise Violation("P16", f"worker {name} exited by itself: {process.ended}")
        if self._operations:
            try:
                next(self._operations[0])
            except StopIteration:
                self._operations.popleft()
        self._cluster.world.after(POLL_NS, self._random, self._poll)

    # --- operations ---------------------------------------------------------------------------------------------------

    def _roll(self, fault: Fault, *, new: bool) -> Iterator[None]:
        outdated = [name for name in self.workers if self.is_new[name] != new]
        for name in outdated[: fault.nth]:
            if fault.other == "in-place":
                yield from self._stop([name])
                yield from self._wait_ready([self._start(name, new=new)])
            else:
                yield from self._wait_ready([self._start(self._free_names[0], new=new)])
                yield from self._stop([name])
            yield from self._sleep(fault.for_ns)

    def _scale_up(self) -> Iterator[None]:
        # One name stays free for the extra worker of a rolling deploy.
        if len(self._free_names) > 1:
            yield from self._wait_ready([self._start(self._free_names[0], new=self.is_new[self.workers[-1]])])

    def _scale_down(self, count: int) -> Iterator[None]:
        survivor = self._random.pick(self.workers)
        yield from self._stop([name for name in self.workers if name != survivor][:count])

    def _crash_canary(self, lifetime_ns: int) -> Iterator[None]:
        cluster = self._cluster
        name = self._start(self._free_names[0], new=True)
        yield from self._wait_ready([name])
        yield from self._sleep(lifetime_ns)
        process = self._processes[name]
        busy_at = cluster.world.now

        def is_idle() -> bool:
            nonlocal busy_at
            has_turn = any(host.turn is not None for host in process.hosts)
            if has_turn or process.asleep is not None or cluster.fleet.server.delays(process):
                busy_at = cluster.world.now
            return cluster.world.now - busy_at >= _IDLE_NS

        # A crash during a step rightly leaves that step in doubt.
        self.holds_traffic = True
        yield from self._wait(is_idle, f"canary {name} does not finish its turns")
        self.holds_traffic = False
        self._remove(name)
        process.end("vanished")
        cluster.probes.hit("routine.canary_crashed")

    def _join_unreachable(self, lifetime_ns: int) -> Iterator[None]:
        fleet = self._cluster.fleet
        name = self._start(self._free_names[0], new=False)
        process = self._processes[name]
        self._remove(name)
        fleet.unreachable.append(name)
        for _ in self._sleep(lifetime_ns):
            if self._cluster.healing:  # which has made it reachable
                break
            if process.truth.shards:
                raise Violation("P16", f"worker {name} was given shards, although nobody can reach it")
            yield
        process.end("vanished")

    # --- workers ------------------------------------------------------------------------------------------------------

    def _start(self, name: str, *, new: bool) -> str:
        self._free_names.remove(name)
        self.workers.append(name)
        self.is_new[name] = new
        del self._cluster.permanently_absent[name]
        self._cluster.bring_back(name)
        return name

    def _remove(self, name: str) -> None:
        """Keep the simulated supervisor from restarting a worker."""
        self.workers.remove(name)
        del self._processes[name]
        self._cluster.absent[name] = None
        self._cluster.permanently_absent[name] = None

    def _stop(self, names: list[str]) -> Iterator[None]:
        processes = [self._processes[name] for name in names]
        for process in processes:
            self._remove(process.name)
            process.deploying = True
            process.enter(self._terminate, process)
        yield from self._wait(
            lambda: not any(process.alive for process in processes), f"workers {names} do not shut down"
        )
        for process in processes:
            if process.ended != "left":
                raise Violation("P16", f"worker {process.name} did not shut down gracefully: {process.ended}")
        self._free_names.extend(names)

    def _terminate(self, process: ParticipantProcess) -> None:
        async def leave() -> None:
            try:
                # What SIGTERM and the end of `async with` call. Neither reaches it in a simulated process.
                signalled = bool(self._random.chance(1, 2))
                await process.participant._leave_if_registered(LEAVE_SECONDS, after_signal=signalled)  # noqa: SLF001 - as said
            except (TimeoutError, SnapshotError) as error:
                raise Violation("P16", f"worker {process.name} did not shut down gracefully: {error}") from error

        process.note("Terminated", "by the orchestrator")
        if any(host.turn is not None for host in process.hosts):
            self._cluster.probes.hit("routine.stopped_during_turn")
        process.run(leave(), name="leave")

    def _wait_ready(self, names: list[str]) -> Iterator[None]:
        def ready() -> bool:
            processes = map(self._cluster.participant, names)
            return all(process is not None and process.member for process in processes)

        yield from self._wait(ready, f"workers {names} do not join")

    def _wait(self, condition: Callable[[], bool], problem: str) -> Iterator[None]:
        # Nobody joins while the policy waits for a crashed canary to return.
        timeout_ns = _TIMEOUT_NS + self._cluster.options.takeover_ns
        deadline = self._cluster.world.now + timeout_ns
        while not condition():
            if self._cluster.world.now > deadline:
                raise LivenessViolation("P16", f"{problem} within {timeout_ns // SECOND} s")
            yield

    def _sleep(self, duration_ns: int) -> Iterator[None]:
        for _ in range(duration_ns // POLL_NS):
            yield
