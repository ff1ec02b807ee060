"""A small init system for chaos runs: restarts every process that exits, and records unexpected exits.

*Twins* are two processes with the same participant name: a frozen one and its successor. One must fence the other.
"""

from __future__ import annotations

import asyncio
import signal
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from participant.runtime.network.connection.client import ID_TAKEN_SECONDS, REGISTER_SECONDS
from simulations.processes.demo.process import EXIT_ENDED

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from simulations.processes.demo.children import Child
    from simulations.processes.demo.cluster import Coordinator, LocalCluster
    from simulations.processes.demo.process import Spec

RESTART_SECONDS = 0.1
LINES_MAX = 200
"""How many trailing lines to read from a log file, which is shared across restarts."""
TWIN_SECONDS = 2 * (ID_TAKEN_SECONDS + REGISTER_SECONDS)
"""Maximum time from waking a frozen twin until one of the two has exited.

A twin that is not a member waits while its name is taken, because its predecessor may just have been killed. If the
coordinator that it asks is dead or newly elected, it asks another one and waits again.
"""


@dataclass
class Slot:
    """The name of a participant or coordinator, and the process that has this name now."""

    name: str
    start: Callable[[], Awaitable[Child]]
    child: Child | None = None
    ready: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the process reports that it is ready, which for a participant means that it is a member."""
    starts: int = 0


class Supervisor:
    """Keeps processes alive.

    Attributes:
        findings: Descriptions of unexpected exits: those caused neither by an injected fault nor by fencing.
        fenced: How many processes ended by themselves because they were fenced.
    """

    def __init__(self, cluster: LocalCluster, specs: list[Spec], say: Callable[[str], None]) -> None:
        """Create a supervisor without starting any process.

        Args:
            cluster: The cluster, whose coordinators run already.
            specs: Configurations of all participants.
            say: Called with progress messages.
        """
        self._cluster = cluster
        self._say = say
        self.findings: list[str] = []
        self.fenced = 0
        self.participants = [Slot(spec.id, lambda spec=spec: cluster.spawn_participant(spec)) for spec in specs]  # type: ignore[misc]
        self.coordinators = [Slot(one.id, lambda one=one: self._coordinator(one)) for one in cluster.coordinators]  # type: ignore[misc]
        for slot, coordinator in zip(self.coordinators, cluster.coordinators, strict=True):
            slot.child = coordinator.child
        self._tasks: set[asyncio.Task[None]] = set()
        self._twins: set[asyncio.Task[None]] = set()

    async def _coordinator(self, coordinator: Coordinator) -> Child:
        await self._cluster.start_coordinator(coordinator)
        assert coordinator.child is not None
        return coordinator.child

    def begin(self) -> None:
        """Start the participants, and from now on restart every process that exits."""
        for slot in (*self.participants, *self.coordinators):
            self._spawn(self._supervise(slot), self._tasks)

    async def wait_ready(self, seconds: float) -> list[str]:
        """Wait until every participant says that it is a member. Returns the names of those that do not."""
        waits = [asyncio.create_task(slot.ready.wait(), name=slot.name) for slot in self.participants]
        await asyncio.wait(waits, timeout=seconds)
        late = [wait.get_name() for wait in waits if not wait.done()]
        for wait in waits:
            wait.cancel()
        return late

    def kill(self, slot: Slot) -> None:
        """Kill a process with SIGKILL. It is started again at once."""
        if slot.child is not None:
            slot.child.kill()

    def freeze(self, slot: Slot, seconds: float) -> None:
        """Freeze a process with SIGSTOP, and wake it later with SIGCONT."""
        if slot.child is not None and slot.child.running:
            self._spawn(self._wake(slot.child, seconds), self._twins)

    def twin(self, slot: Slot, seconds: float) -> None:
        """Freeze a process, start a successor with its name at once, and wake the frozen one later.

        Then one of the two must end by itself. Which one depends on the coordinator's view at that moment.
        """
        child = slot.child
        if child is None or not child.running:
            return
        slot.ready.clear()
        self._spawn(self._wake_twin(slot, child, seconds), self._twins)
        slot.child = None
        self._spawn(self._supervise(slot), self._tasks)

    async def calm(self) -> None:
        """Wait until all frozen processes are awake again and every twin has ended."""
        await asyncio.gather(*self._twins)

    async def stop(self) -> None:
        """Stop supervising. The processes continue."""
        for task in (*self._tasks, *self._twins):
            task.cancel()
        await asyncio.gather(*self._tasks, *self._twins, return_exceptions=True)

    # --- internals ----------------------------------------------------------------------------------------------------

    def _spawn(self, work: Awaitable[None], tasks: set[asyncio.Task[None]]) -> None:
        task = asyncio.ensure_future(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)

    async def _supervise(self, slot: Slot) -> None:
        while True:
            if slot.child is None:
                slot.ready.clear()
                slot.child = await slot.start()
                slot.starts += 1
            child = slot.child
            if child.name in {participant.name for participant in self.participants} and not slot.ready.is_set():
                slot_ready = "ready" in await child.read_line()
                if slot_ready and slot.child is child:
                    slot.ready.set()
            await child.wait()
            self._check_exit(child)
            if slot.child is not child:
                return  # This was a twin, whose successor is supervised separately.
            slot.ready.clear()
            slot.child = None
            await asyncio.sleep(RESTART_SECONDS)

    def _check_exit(self, child: Child) -> None:
        code = child.returncode
        if child.ended_on_purpose:
            return
        if code == EXIT_ENDED:
            self.fenced += 1
            reasons = [line for line in child.last_lines(LINES_MAX).splitlines() if line.startswith("ended: ")]
            self._say(f"  {child.name} (process {child.pid}) has ended by itself, {''.join(reasons[-1:])[:240]}")
            return
        self.findings.append(f"{child.name} (process {child.pid}) ended by itself with {code}: {child.last_lines(3)}")
        self._say(f"FOUND: {self.findings[-1]}")

    async def _wake(self, child: Child, seconds: float) -> None:
        child.signal(signal.SIGSTOP)
        try:
            await asyncio.sleep(seconds)
        finally:
            child.signal(signal.SIGCONT)

    async def _wake_twin(self, slot: Slot, child: Child, seconds: float) -> None:
        await self._wake(child, seconds)
        try:
            await asyncio.wait_for(child.wait(), TWIN_SECONDS)
        except TimeoutError:
            if slot.ready.is_set():
                self.findings.append(
                    f"{child.name} (process {child.pid}) was frozen for {seconds:.1f} s "
                    "and did not exit, although its successor is a member"
                )
                self._say(f"FOUND: {self.findings[-1]}")
            child.kill()
