"""Hosts whose logs are in one database (`Options.database`), and the stand-ins that they run for lost ones.

A stand-in is a process of the lost participant's name. It has its host's machine and token, and dies with that host. So several
processes of one name may live at once. `SimulatedCluster.lives` has the one with the newest session.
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

# ruff: noqa: SLF001 - a stand-in has no `Participant` of its own, so this fills in the one that its life has made


class StandInLife(ParticipantLife):
    """A stand-in. Its `participant` never starts, and only holds its settings and simulated parts."""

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
        made, order = self.participant, self.order
        try:
            made._program = made._program.standing_in(
                self.place, order.agents, order.hosts, use_classes=self._use_classes
            )
            resources = await open_resources(
                made.config,
                (),
                control=made._control,
                wire=made._wire,
                clock=made._clock,
                identity=lambda: self.cluster.identity,
            )
            await stand_in(order, made.config, made._program, resources, boot_id=self.boot_id, observer=self.observer)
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
        """It has ended."""
        if self.outcome.done():
            return
        if self.error is None:
            self.outcome.set_result(None)
        else:
            self.outcome.set_exception(self.error)


class Fleet:
    """The database and the stand-ins of one cluster."""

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
        """Machines whose port for peers answers nobody."""
        self.server = Server(cluster)
        self.next_stand_in: list[Callable[[StandInLife], None]] = []
        self.next_arrival: list[Callable[[ParticipantLife], None]] = []
        """Each of these is called once."""

    def apply(self, stack: ExitStack) -> None:
        """Let participants reach the database in memory, and stand-ins have simulated resources."""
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
        """A process has a session. With the newest one, the address of its name is its own."""
        cluster = self._cluster
        other = cluster.participant(life.name)
        if life in self.beside and life.ghost.session > (0 if other is None else other.ghost.session):
            self.beside.remove(life)
            if other is not None:
                self.beside.append(other)
            cluster.lives[life.name] = cluster.network.lives[life.name] = life

    def died(self, life: ParticipantLife) -> None:
        """A process has ended, and its stand-ins with it. Raises `Violation`."""
        check_not_refused(life)
        if life in self.beside:
            self.beside.remove(life)
        if isinstance(life, StandInLife) and life in self.stand_ins:
            self.stand_ins.remove(life)
            cast("ParticipantLife", life.host).enter(life.tell_host)
            if self._cluster.lives.get(life.name) is life:
                del self._cluster.lives[life.name]
        for each in [each for each in self.stand_ins if each.host is life]:
            self._cluster.probes.hit("stand_in.lost_with_host")
            each.end("its host has ended")

    def loses_frames(self, machine: str) -> bool:
        """Whether nothing passes between this machine and its peers."""
        return machine in self.cut_off or machine in self.unreachable

    def waits(self, name: str) -> bool:
        """Whether the participant's own process runs beside its stand-in, so that its supervisor starts no other."""
        return any(life.name == name and life.host is None for life in self.beside)

    def has_come(self, name: str) -> bool:
        """Whether a participant has registered with a log in the database, so that its agents must run somewhere."""
        records = (each.ledger.state.participants.get(name) for each in self._cluster.coordinators())
        return any(record is not None and record.shared_log for record in records)

    def unfinished(self, state: LedgerState) -> bool:
        """Whether a stand-in runs or is due, or a process has not found out yet that it was replaced."""
        if not self._cluster.options.database:
            return False
        return bool(self.stand_ins or self.beside) or any(each.log_waits for each in state.participants.values())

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
