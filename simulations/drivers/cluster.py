"""A whole cluster in the second mode: the same world, log, store and network, with the real drivers."""

from __future__ import annotations

import logging
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Final

from protocol.system.failpoints import disarm_failpoints, watch_failpoints
from simulations.drivers.coordinator import RuntimeCoordinatorLife
from simulations.drivers.demands import demand_nothing_left
from simulations.drivers.knobs import Knobs
from simulations.drivers.lines import RuntimeLine
from simulations.drivers.loop import Killed
from simulations.drivers.participant import RuntimeParticipantLife
from simulations.drivers.strangers import Stranger
from simulations.nodes.cluster import SimulatedCluster
from simulations.oracles.stored.scrub import demand_healed
from simulations.workloads.catalog import workload_of
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from participant.agents.agent import Agent
    from protocol.system.uptime import Clocks
    from simulations.drivers.loop import DriverLoop
    from simulations.faults.operators.forking import Forked
    from simulations.nodes.coordinator import CoordinatorLife
    from simulations.options import Options
    from simulations.workloads.catalog import MakeWorkload
    from simulations.world.event_queue import Process
    from simulations.world.trace import Trace

LOST_MAX: Final = 2
_LOGGERS: Final = ("cleancut", "asyncio")


class RuntimeCluster(SimulatedCluster):
    """Drivers in one world."""

    def __init__(
        self, options: Options, trace: Trace, make_workload: MakeWorkload = workload_of, forked: Forked | None = None
    ) -> None:
        super().__init__(options, trace, make_workload, forked)
        self.loops: list[DriverLoop] = []
        """The event loops of all processes, to be closed at the end of the run."""
        self.knobs = Knobs(options.seed, self.name)
        self.acting: Process | None = None
        """The process whose code runs now."""
        self.over = False
        """The run is over, so no process is killed any more."""
        self._hanging: dict[str, int] = {}
        self.lost_threads: dict[tuple[str, int], int] = {}
        """(process, number of its life) -> threads that hang for ever."""
        self._parked: list[tuple[str, Callable[[], None]]] = []
        self._strangers = 0
        self._park_random = stream(options.seed, "hang")

    # --- whose code runs ----------------------------------------------------------------------------------------------

    @contextmanager
    def acts(self, process: Process) -> Iterator[None]:
        """Code of this process runs."""
        before, self.acting = self.acting, process
        try:
            yield
        finally:
            self.acting = before

    def _clocks(self) -> Clocks:
        """The clocks of the machine whose code runs."""
        return self.clocks("" if self.acting is None else self.acting.name)

    def _passed(self, point: str) -> None:
        """A driver passes a point of the protocol. The process may be killed there."""
        process = self.acting
        if process is None or not process.alive:
            return
        self.probes.point(point, process.name)
        if process.is_gone():
            raise Killed

    @contextmanager
    def surroundings(self) -> Iterator[None]:
        """Change the interpreter as a run needs it, and restore it afterwards."""
        with ExitStack() as stack:
            stack.callback(disarm_failpoints)
            watch_failpoints(self._passed)
            handler = _TraceHandler(self)
            for name in _LOGGERS:
                logger = logging.getLogger(name)
                stack.callback(_restore, logger, logger.level, logger.propagate, handler)
                logger.setLevel(logging.INFO if name == "cleancut" else logging.CRITICAL)
                logger.propagate = False
                logger.addHandler(handler)
            self.knobs.turn(stack, self._clocks)
            if self.options.turns:
                self.knobs.turn_logs(stack, self._clocks, quick=self.options.store_ns < 5 * MS)
            yield

    def unwind(self) -> None:
        """Clean up after the run, so that the interpreter does not complain about tasks that were left."""
        self.acting = None
        self.over = True
        for life in [*self.lives.values(), *self.log.lives.values()]:
            life.die()
        for loop in self.loops:
            loop.close()

    # --- parts --------------------------------------------------------------------------------------------------------

    def make_participant(self, name: str, number: int, agents: Sequence[Agent]) -> RuntimeParticipantLife:
        """See `SimulatedCluster`."""
        return RuntimeParticipantLife(self, name, number, agents)

    def make_coordinator(self, name: str, number: int, dump: tuple[str, int] | None) -> RuntimeCoordinatorLife:
        """See `SimulatedCluster`."""
        return RuntimeCoordinatorLife(self, name, number, dump)

    def make_line(self, number: int, client: Any, coordinator: CoordinatorLife) -> RuntimeLine:  # noqa: ANN401 - a dialer
        """See `SimulatedCluster`."""
        return RuntimeLine(number, client, coordinator, self.knobs.window)

    def coordinators(self) -> list[RuntimeCoordinatorLife]:
        """Participants that are alive."""
        found = [self.log.lives.get(name) for name in self.log.names]
        return [life for life in found if isinstance(life, RuntimeCoordinatorLife) and life.alive]

    def participant(self, name: str) -> RuntimeParticipantLife | None:
        """The process of a participant that is alive."""
        life = self.lives.get(name)
        return life if isinstance(life, RuntimeParticipantLife) and life.alive else None

    # --- faults of this mode ------------------------------------------------------------------------------------------

    def hangs(self, name: str) -> bool:
        """Whether the store hangs for a process."""
        return bool(self._hanging) and bool(self._hanging.get("") or self._hanging.get(name))

    def drivers_stuck(self, name: str) -> bool:
        """The store hangs from now on for one process ("": for all)."""
        self._hanging[name] = self._hanging.get(name, 0) + 1
        return True

    def drivers_freed(self, name: str) -> None:
        """The store works again. Calls that had begun continue, at different moments."""
        self._hanging[name] -= 1
        if not self._hanging[name]:
            del self._hanging[name]
        parked, self._parked = self._parked, []
        for who, go_on in parked:
            if self.hangs(who):
                self._parked.append((who, go_on))
            elif self._stays_lost(who):
                self.probes.hit("driver.thread_lost")
            else:
                self.world.after(self._park_random.below(200 * MS), self._park_random, go_on)

    def _stays_lost(self, who: str) -> bool:
        """Whether a thread hangs for ever, as with a mount that is gone. Only a few do, and only in worlds where drivers soon give up."""
        lives = [self.participant(who), *self.coordinators()]
        life = next((each for each in lives if each is not None and each.name == who), None)
        if (self.workload.outside_world or self.options.recovery) and isinstance(life, RuntimeParticipantLife):
            return False  # these threads also write to the process's own disk, and a disk must not hang for ever
        knobs = self.knobs
        if life is None or knobs.store_seconds > 4 or knobs.store_threads < 6:
            return False
        key = (who, life.number)
        if self.lost_threads.get(key, 0) >= LOST_MAX or not self._park_random.chance(1, 2):
            return False
        self.lost_threads[key] = self.lost_threads.get(key, 0) + 1
        return True

    def park(self, who: str, go_on: Callable[[], None]) -> None:
        """A thread hangs."""
        self._parked.append((who, go_on))

    def half_open_control(self, name: str) -> bool:
        """A participant's control connection carries nothing any more. Each end has to find out by itself."""
        life = self.participant(name)
        line = life.dialer.line if life is not None else None
        if line is None:
            return False
        line.dead = True
        return True

    def stranger(self, name: str) -> bool:
        """A stranger with a participant's token breaks the rules of the control connection."""
        self._strangers += 1
        return Stranger(self, name, self._strangers).begin()

    def stop_in_order(self, name: str) -> bool:
        """Tell a process to end ("": the leader's). It is started again."""
        if name not in self.targets:
            return self._stop_coordinator(name)
        life = self.participant(name)
        if life is None or life.main is None:
            return False
        life.enter(life.stop)
        return True

    def deploy(self, name: str, back_ns: int) -> bool:
        """See `SimulatedCluster`."""
        life = self.participant(name)
        if life is None or not life.ghost.session or life.deploying or not self.options.deploys:
            return False
        self.back_after[name], life.deploying = back_ns, True
        life.enter(life.leave)
        return True

    def _stop_coordinator(self, name: str) -> bool:
        wanted = self.log.lives.get(name) if name else self.log.leader
        life = next((each for each in self.coordinators() if each is wanted), None)
        if life is None or life.stopping:
            return False
        life.enter(life.stop)
        return True

    def coordinator_stopped(self, life: CoordinatorLife) -> None:
        """A process has ended in order. It is started again."""
        if life.alive:
            self.crash_coordinator(life.name, 50 * MS + self._park_random.below(SECOND))

    def demand_drivers(self) -> None:
        """See `SimulatedCluster`."""
        demand_nothing_left(self)

    def demand_scrub(self) -> None:
        """See `SimulatedCluster`."""
        # The store has the only copy of a sleeping agent. Epochs need not commit beside agents that never rest.
        if self.knobs.quick_scrub and self.workload.comes_to_rest and self.workload.idle_after is None:
            demand_healed(self)

    def heal(self) -> None:
        """See `SimulatedCluster`."""
        for name in list(self._hanging):
            while name in self._hanging:
                self.drivers_freed(name)
        super().heal()


class _TraceHandler(logging.Handler):
    """Puts log lines of the drivers into the trace."""

    def __init__(self, cluster: RuntimeCluster) -> None:
        super().__init__()
        self._cluster = cluster

    def emit(self, record: logging.LogRecord) -> None:
        """Note a log line."""
        process = self._cluster.acting
        if process is not None and process.alive:
            self._cluster.trace.note(process.now, process.name, f"log {record.levelname}", record.getMessage())


def _restore(logger: logging.Logger, level: int, propagate: bool, handler: logging.Handler) -> None:  # noqa: FBT001 - as read
    logger.setLevel(level)
    logger.propagate = propagate
    logger.removeHandler(handler)
