"""Simulates hosts that share a database for their logs (`Options.database`), and their recovery workers.

A recovery worker runs inside a surviving host under a lost participant's name, recovers that participant's log, and
hands its agents over. It shares its host's machine and access token, and dies with it. Several process instances
("lives") can therefore have the same name. `SimulatedCluster.lives` holds the one with the newest session.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

from participant.runtime.lifecycle.recovery_worker import StandIns, stand_in
from participant.runtime.shared.resources import open_resources
from protocol.errors import SnapshotError, StoreError
from simulations.cluster.connections import Server
from simulations.cluster.participant import ParticipantLife
from simulations.oracles.recovery.refusals import check_not_refused
from simulations.world.prng import stream

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import ExitStack

    from coordinator.ledger import LedgerState
    from participant.runtime.lifecycle.driver import Driver
    from protocol.control.messages import StandIn
    from simulations.cluster.cluster import SimulatedCluster
    from simulations.oracles.ghost import GhostLife

# ruff: noqa: SLF001 - a recovery worker has no `Participant`, so this fills in the one that the base class creates


class StandInLife(ParticipantLife):
    """A recovery worker. Its `participant` never starts, and only holds its settings and simulated parts."""

    def __init__(self, host: ParticipantLife, order: StandIn, *, use_classes: bool = True) -> None:
        cluster = host.cluster
        self._use_classes = use_classes
        self.host = host
        self.order = order
        self.outcome: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.error: SnapshotError | None = StoreError("open", order.participant, "the stand-in was killed")
        super().__init__(cluster, order.participant, cluster.next_life(order.participant), ())
        self.place = host.place

    async def _run(self) -> str:
        participant, command = self.participant, self.order
        try:
            participant._program = participant._program.standing_in(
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
            await stand_in(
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

    def has_begun(self, driver: Driver) -> None:
        self.participant._driver = driver
        super().has_begun(driver)

    def tell_host(self) -> None:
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
        self.beside: list[ParticipantLife] = []
        """Processes that have no session yet, or an older one than another process of their name."""
        self.stand_ins: list[StandInLife] = []
        self.vanished: list[str] = []
        self.cut_off: list[str] = []
        """Machines whose frames are lost."""
        self.unreachable: list[str] = []
        """Machines whose peer port does not respond."""
        self.server = Server(cluster)
        self.next_stand_in: list[Callable[[StandInLife], None]] = []
        self.next_arrival: list[Callable[[ParticipantLife], None]] = []
        """One-shot fault callbacks for the next arrival of handed-over agents."""

    def apply(self, stack: ExitStack) -> None:
        """Patch participants to use the in-memory database and simulated recovery workers."""
        self.server.apply(stack)
        stack.callback(setattr, StandIns, "run", StandIns.run)
        StandIns.run = lambda _, order, **how: self._stand_in(order, **how)  # type: ignore[method-assign]

    async def _stand_in(self, order: StandIn, *, use_classes: bool = True) -> None:
        life = StandInLife(cast("ParticipantLife", self._cluster.acting), order, use_classes=use_classes)
        self.stand_ins.append(life)
        self._cluster.begin(life)
        if self.next_stand_in:
            self.next_stand_in.pop()(life)
        await life.outcome

    def registered(self, life: ParticipantLife) -> None:
        """Route the participant's address to this process if it now has the newest session."""
        cluster = self._cluster
        other = cluster.participant(life.name)
        if life in self.beside and life.ghost.session > (0 if other is None else other.ghost.session):
            self.beside.remove(life)
            if other is not None:
                self.beside.append(other)
            cluster.lives[life.name] = cluster.network.lives[life.name] = life

    def died(self, life: ParticipantLife) -> None:
        """Remove a dead process and stop its recovery workers. Raises `Violation` if it was wrongly refused."""
        check_not_refused(life)
        if life in self.beside:
            self.beside.remove(life)
        if isinstance(life, StandInLife) and life in self.stand_ins:
            self.stand_ins.remove(life)
            cast("ParticipantLife", life.host).enter(life.tell_host)
            if self._cluster.lives.get(life.name) is life:
                del self._cluster.lives[life.name]
        for worker in [worker for worker in self.stand_ins if worker.host is life]:
            self._cluster.probes.hit("stand_in.lost_with_host")
            worker.end("its host has ended")

    def loses_frames(self, machine: str) -> bool:
        """Whether nothing passes between this machine and its peers."""
        return machine in self.cut_off or machine in self.unreachable

    def waits(self, name: str) -> bool:
        """Whether the participant's own process is already running alongside its recovery worker."""
        return any(life.name == name and life.host is None for life in self.beside)

    def has_come(self, name: str) -> bool:
        """Whether a participant has registered with a log in the database, so that its agents must run somewhere."""
        records = (coordinator.ledger.state.participants.get(name) for coordinator in self._cluster.coordinators())
        return any(record is not None and record.shared_log for record in records)

    def unfinished(self, state: LedgerState) -> bool:
        """Whether a recovery worker is running or due, or a process has not yet noticed that it was replaced."""
        if not self._cluster.options.database:
            return False
        return bool(self.stand_ins or self.beside) or any(record.log_waits for record in state.participants.values())

    def has_lost_log(self, ghost: GhostLife) -> bool:
        """Whether that process was the writer of its log, and another one is now."""
        writers = self.server.writers.get(ghost.name, [])
        return any(life.ghost is ghost for life in writers) and writers[-1].ghost is not ghost

    def heal(self) -> None:
        """End all faults."""
        self.cut_off = []
        self.unreachable = []
        self.server.heal()
        for life in self.beside:
            life.resume()
