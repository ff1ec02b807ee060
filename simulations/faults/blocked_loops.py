"""The ``block-loop`` fault: user code blocks a participant's event loop, while its watchdog reports it as alive.

The process is suspended, and this module sends the reports that its watchdog subprocess would send. The leader
must not declare the participant lost while they arrive. `Fault.other` selects a variant:

* ``joining``: the block starts as soon as the process has a session.
* ``freezes``: the process then freezes completely, so the reports stop. The leader must notice within `DETECTION_NS`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.runtime.network.connection.watchdog import NOTIFY_SECONDS, SILENT_SECONDS
from protocol.control.busy import Busy
from simulations.options import Fault
from simulations.oracles.busy import DETECTION_NS
from simulations.world.event_queue import MS, SECOND
from simulations.world.prng import log_uniform, stream
from simulations.world.topologies import names_of

if TYPE_CHECKING:
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.cluster.coordinator import CoordinatorProcess
    from simulations.cluster.participant import ParticipantProcess
    from simulations.options import Run

BLOCKED_ONE_OF: Final = 10
"""One in this many runs has a blocked loop."""
_REPORT_NS: Final = round(NOTIFY_SECONDS * SECOND)
_FIRST_NS: Final = round(SILENT_SECONDS * SECOND)
_POLL_NS: Final = 20 * MS


def add_blocked_loop(run: Run) -> None:
    """Add a blocked loop and a concurrent event to a run, and extend the fault phase to cover them."""
    options = run.options
    random = stream(options.seed, "blocked loop")
    who = random.pick(names_of(options))
    at = random.between(SECOND, 4 * SECOND)
    length = 60 * SECOND if random.chance(1, 30) else log_uniform(random, 2 * SECOND, 14 * SECOND)
    block = Fault(kind="block-loop", at_ns=at, for_ns=length, who=who)
    during = at + random.below(length // 2)
    faults = [block]
    match random.pick(("epoch", "leader", "connection", "neighbour", "restore", "joining", "freezes")):
        case "epoch":
            block.point = "order.sent"
        case "leader":
            faults.append(Fault(kind="crash-leader", at_ns=during, for_ns=SECOND))
        case "connection":
            faults.append(Fault(kind="cut-control", at_ns=during, who=who))
        case "joining":
            block.other, block.at_ns, block.for_ns = "joining", 300 * MS, max(length, 12 * SECOND)
            # Postpone the other faults: after a new leader or topology, the participant would no longer be joining.
            options.faults_ns += block.for_ns
            for later in run.faults:
                later.at_ns += block.for_ns
        case "freezes":
            block.other, block.for_ns = "freezes", min(length, 3 * SECOND)
        case meanwhile:
            other = random.pick([name for name in names_of(options) if name != who])
            faults.append(Fault(kind="crash", at_ns=during, for_ns=200 * MS, who=other))
            if meanwhile == "restore" and options.recovery:
                block.point = "restore.sent"
    end = block.at_ns + block.for_ns + (DETECTION_NS if block.other == "freezes" else 0)
    options.faults_ns = max(options.faults_ns, end + SECOND)
    run.faults = sorted([*run.faults, *faults], key=lambda fault: (fault.at_ns, fault.kind))


def block_loop(cluster: SimulatedCluster, fault: Fault) -> bool:
    """Start the fault. Return False if the target process is not running."""
    process = cluster.processes.get(fault.who)
    if process is None or not process.alive or process.asleep is not None:
        return False
    _BlockedLoop(cluster, process, fault).begin()
    return True


class _BlockedLoop:
    """One active fault, which also plays the part of the process's watchdog."""

    def __init__(self, cluster: SimulatedCluster, process: ParticipantProcess, fault: Fault) -> None:
        self._cluster = cluster
        self._process = process
        self._fault = fault
        self._random = stream(cluster.options.seed, f"watchdog:{process.name}:{fault.at_ns}")

    def begin(self) -> None:
        """Block the loop now or, in the ``joining`` variant, once the process has registered."""
        cluster = self._cluster
        process = self._process
        world = self._cluster.world
        if cluster.healing or not process.alive or process.asleep is not None:
            return
        if self._fault.other == "joining" and not self._session_at(cluster.log.leader):
            world.after(_POLL_NS, self._random, self.begin)
            return
        process.suspend()
        world.after(_FIRST_NS, self._random, self._report, world.now + self._fault.for_ns)

    def _session_at(self, coordinator: CoordinatorProcess | None) -> int:
        record = None if coordinator is None else coordinator.ledger.state.participants.get(self._process.name)
        return record.session if record is not None and record.live and record.boot_id == self._process.boot_id else 0

    def _report(self, end: int) -> None:
        """Send a watchdog report to every reachable coordinator, and repeat until time `end`."""
        cluster = self._cluster
        process = self._process
        world = self._cluster.world
        if process.asleep is None:
            return  # the process has died, or the fault phase has ended
        for name, coordinator in cluster.log.processes.items():
            if not cluster.control_blocked(process.name, name):
                world.after(cluster.options.latency_ns, self._random, coordinator.enter, self._arrives, coordinator)
        if world.now < end:
            world.after(_REPORT_NS, self._random, self._report, end)
        elif self._fault.other == "freezes":
            cluster.oracles.busy.frozen(process, self._session_at(cluster.log.leader))
            world.after(DETECTION_NS + _REPORT_NS, self._random, process.resume)
        else:
            process.resume()

    def _arrives(self, coordinator: CoordinatorProcess) -> None:
        session = self._session_at(coordinator)
        coordinator.driver.hub.on_busy_report(self._process.name)
        if session and coordinator.machine.leading:
            self._cluster.oracles.busy.heartbeat_received(coordinator, session)
            coordinator.report_busy(session, Busy(participant=self._process.name, boot_id=self._process.boot_id))
