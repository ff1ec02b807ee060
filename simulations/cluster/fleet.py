"""Simulates hosts that share a database for their logs (`Options.database`), and their recovery workers.

A recovery worker runs inside a surviving host under a lost participant's name, recovers that participant's log, and
hands its agents over. It shares its host's machine and access token, and dies with it. Several process instances
can therefore have the same name. `SimulatedCluster.processes` holds the one with the newest session.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

from participant.runtime.lifecycle.recovery_worker import RecoveryWorkers, run_recovery_worker
from participant.runtime.shared.resources import open_resources
from protocol.errors import SnapshotError, StoreError
from simulations.cluster.database import Server
from simulations.cluster.participant import ParticipantProcess
from simulations.oracles.recovery.refusals import check_not_refused
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack

    from coordinator.ledger import LedgerState
    from participant.runtime.lifecycle.driver import Driver
    from protocol.control.messages import StandIn
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.ground_truth import ProcessRecord

# ruff: noqa: SLF001 - a recovery worker has no `Participant`, so this fills in the one that the base class creates


class RecoveryWorkerProcess(ParticipantProcess):
    """A recovery worker. Its `participant` never starts, and only holds its settings and simulated parts."""

    def __init__(self, host: ParticipantProcess, order: StandIn, *, use_classes: bool = True) -> None:
        cluster = host.cluster
        self._use_classes = use_classes
        self.host = host
        self.command = order
        self.outcome: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.error: SnapshotError | None = StoreError("open", order.participant, "the stand-in was killed")
        super().__init__(cluster, order.participant, cluster.next_process_number(order.participant), ())
        self.place = host.place

    async def _run(self) -> str:
        participant = self.participant
        command = self.command
        try:
            participant._program = participant._program.for_recovery_worker(
                self.place, command.agents, command.hosts, use_classes=self._use_classes
            )
            resources = await open_resources(
                participant.config,
                (),
                control=participant._control,
                wire=participant._wire,
                clock=participant._clock,
                identity=lambda: self.cluster.identity,
            )
            await run_recovery_worker(
                command,
                participant.config,
                participant._program,
                resources,
                boot_id=self.boot_id,
                observer=self.observer,
            )
        except SnapshotError as error:
            self.error = error
            return str(error)
        self.error = None
        self.cluster.probes.hit("stand_in.left")
        return "left"

    def attach_driver(self, driver: Driver) -> None:
        self.participant._driver = driver
        super().attach_driver(driver)

    def notify_host(self) -> None:
        """Report the worker's outcome to the host task that awaits it."""
        if self.outcome.done():
            return
        if self.error is None:
            self.outcome.set_result(None)
        else:
            self.outcome.set_exception(self.error)


class Fleet:
    """The database and the recovery workers of one cluster."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self.random = stream(cluster.options.seed, "fleet")
        self.duplicates: list[ParticipantProcess] = []
        """Processes that have no session yet, or an older one than another process of their name."""
        self.recovery_workers: list[RecoveryWorkerProcess] = []
        self.vanished: list[str] = []
        self.partitioned: list[str] = []
        """Machines whose frames are lost."""
        self.unreachable: list[str] = []
        """Machines whose peer port does not respond."""
        self.server = Server(cluster)
        self.next_recovery_worker: list[Callable[[RecoveryWorkerProcess], None]] = []
        self.next_arrival: list[Callable[[ParticipantProcess], None]] = []
        """One-shot fault callbacks for the next arrival of handed-over agents."""

    def apply(self, stack: ExitStack) -> None:
        """Patch participants to use the in-memory database and simulated recovery workers."""
        self.server.apply(stack)
        stack.callback(setattr, RecoveryWorkers, "run", RecoveryWorkers.run)
        RecoveryWorkers.run = lambda _, order, **how: self._run_recovery_worker(order, **how)  # type: ignore[method-assign]

    async def _run_recovery_worker(self, order: StandIn, *, use_classes: bool = True) -> None:
        process = RecoveryWorkerProcess(
            cast("ParticipantProcess", self._cluster.acting), order, use_classes=use_classes
        )
        self.recovery_workers.append(process)
        self._cluster.begin(process)
        if self.next_recovery_worker:
            self.next_recovery_worker.pop()(process)
        await process.outcome

    def registered(self, process: ParticipantProcess) -> None:
        """Route the participant's address to this process if it now has the newest session."""
        cluster = self._cluster
        other = cluster.participant(process.name)
        if process in self.duplicates and process.truth.session > (0 if other is None else other.truth.session):
            self.duplicates.remove(process)
            if other is not None:
                self.duplicates.append(other)
            cluster.processes[process.name] = cluster.network.processes[process.name] = process

    def died(self, process: ParticipantProcess) -> None:
        """Remove a dead process and stop its recovery workers. Raises `Violation` if it was wrongly refused."""
        check_not_refused(process)
        if process in self.duplicates:
            self.duplicates.remove(process)
        if isinstance(process, RecoveryWorkerProcess) and process in self.recovery_workers:
            self.recovery_workers.remove(process)
            cast("ParticipantProcess", process.host).enter(process.notify_host)
            if self._cluster.processes.get(process.name) is process:
                del self._cluster.processes[process.name]
        for worker in [worker for worker in self.recovery_workers if worker.host is process]:
            self._cluster.probes.hit("stand_in.lost_with_host")
            worker.end("its host has ended")

    def loses_frames(self, machine: str) -> bool:
        """Whether nothing passes between this machine and its peers."""
        return machine in self.partitioned or machine in self.unreachable

    def waits(self, name: str) -> bool:
        """Whether the participant's own process is already running alongside its recovery worker."""
        return any(process.name == name and process.host is None for process in self.duplicates)

    def has_registered(self, name: str) -> bool:
        """Whether a participant has registered with a log in the database, so that its agents must run somewhere."""
        records = (coordinator.ledger.state.participants.get(name) for coordinator in self._cluster.coordinators())
        return any(record is not None and record.shared_log for record in records)

    def unfinished(self, state: LedgerState) -> bool:
        """Whether a recovery worker is running or due, or a process has not yet noticed that it was replaced."""
        if not self._cluster.options.database:
            return False
        return bool(self.recovery_workers or self.duplicates) or any(
            record.log_waits for record in state.participants.values()
        )

    def has_lost_log(self, truth: ProcessRecord) -> bool:
        """Whether that process was the writer of its log, and another one is now."""
        writers = self.server.writers.get(truth.name, [])
        return any(process.truth is truth for process in writers) and writers[-1].truth is not truth

    def heal(self) -> None:
        """End all faults."""
        self.partitioned = []
        self.unreachable = []
        self.server.heal()
        for process in self.duplicates:
            process.resume()
