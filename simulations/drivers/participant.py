"""A participant in the second mode: `participant.runtime.participant.Participant`, as a user's program would run it.

Connections, transport, clock, store and disk are simulated. `simulations.drivers.observer` tells the ghost log and the trace what happens.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import replace

from participant.events import EpochAborted, EpochCommitted
from participant.machine.machine import ParticipantMachine
from participant.runtime.control.connection import ControlClient, ControlListener
from participant.runtime.participant import Participant
from protocol.control.messages import Consult
from protocol.errors import Overloaded, Refused, SnapshotError
from protocol.ids import Instant, ParticipantId
from simulations.drivers.lines import SimulatedDialer
from simulations.drivers.loop import DriverLoop, Killed
from simulations.drivers.observer import ParticipantObserver
from simulations.drivers.stores import ProcessStore
from simulations.drivers.threads import SimulatedThreads
from simulations.drivers.transport import SimulatedTransport
from simulations.nodes.participant import ParticipantLife
from simulations.storage.local_disk import ROOT, FolderOfLife, SimulatedFolder
from simulations.world.prng import stream

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Coroutine

    from participant.agents.agent import Agent
    from participant.effects.entries import Entry
    from participant.events import ParticipantEvent
    from participant.runtime.disk.folder import LocalFolder
    from participant.runtime.driver import Driver
    from participant.runtime.outside.input_log import Taken
    from participant.runtime.steps.settlement import Settlement
    from participant.runtime.turns.scheduler import TurnScheduler
    from protocol.control.messages import Consulted, ToParticipant
    from protocol.control.operator_requests import ConsultRequest
    from simulations.drivers.cluster import RuntimeCluster
    from simulations.world.event_queue import Timer

THREADS: Final = 6
"""Threads of the loop's own pool, as on two cores."""
LEAVE_SECONDS: Final = 20.0


class ProcessClock:
    """A participant's time. Each look at the stopwatch takes as long as a turn."""

    def __init__(self, life: RuntimeParticipantLife) -> None:
        self._life = life
        self._turn_ns = life.cluster.options.turn_ns

    def now(self) -> Instant:
        """See `participant.runtime.base.clock.Clock`."""
        return Instant(self._life.now)

    def call_at(self, at: int, callback: Callable[[], None]) -> Timer:
        """See there: a callback of the loop."""
        life = self._life
        return life.call_at(at, lambda: cast("None", life.loop.call_soon(callback)))

    def stopwatch(self) -> int:
        """See there."""
        self._life.now += self._turn_ns
        return self._life.now


class NoScheduler:
    """Stands for the scheduler of turns before there is one."""

    busy = True

    def stop(self) -> None:
        """Nothing runs."""


class _OlderClient(ControlClient):
    """Registers as a build that needs a marker on each channel."""

    async def start(self, sink: ControlListener) -> None:
        register = sink.register_message
        sink.register_message = lambda: replace(register(), defers_markers=False)  # type: ignore[method-assign]
        await super().start(sink)


class RuntimeParticipantLife(ParticipantLife):
    """One process of a participant."""

    main: asyncio.Task[str] | None = None
    """The task of the user's program; None: it has not started yet."""
    driver: Driver | None = None
    """The participant's driver; None: it has not started yet."""

    @property
    def drivers(self) -> RuntimeCluster:
        """The cluster, of this mode."""
        return cast("RuntimeCluster", self.cluster)

    def _build(self) -> None:
        cluster = self.drivers
        name, number, options = self.name, self.number, cluster.options
        self.loop = DriverLoop(cluster, self, stream(options.seed, f"loop:{name}:{number}"))
        random = stream(options.seed, f"threads:{name}:{number}")
        self.loop.threads = SimulatedThreads(cluster, self, random, THREADS)
        self.boot_id = stream(options.seed, f"boot:{cluster.name}:{name}:{number}").next().to_bytes(8, "big").hex() * 2
        dialer = self.dialer = SimulatedDialer(cluster, self)
        first = self.control_random.below(options.coordinators)
        names = cluster.log.names[first:] + cluster.log.names[:first]
        client = ControlClient if self.defers_markers else _OlderClient
        control = client(coordinators=[f"{each}:1" for each in names], token="", dialer=dialer)
        self.takes = cluster.workload.kinds if options.takeover_ns else ()
        needed = options.recovery or cluster.workload.outside_world
        kind = FolderOfLife if options.turns else SimulatedFolder
        self.folder = kind(cluster.disk_of(name)) if needed else None
        if self.folder is not None and cluster.forked is not None:
            self.folder.path = None  # outputs of a dry run are kept in memory
        sinks = cluster.workload.sinks(self)
        cluster.workload.connect(self, sinks)
        self.observer = ParticipantObserver(self)
        self._wire = SimulatedTransport(cluster, self)
        self.participant = Participant(
            *self.agents,
            id=name,
            cluster=cluster.name,
            store=ProcessStore(cluster, name, number),
            secret=cluster.secret,
            targets=cluster.targets[name],
            messages=cluster.workload.messages,
            takes={kind.kind: self._taker(kind.kind) for kind in self.takes},
            hosts={cls: self._taker(cls.kind) for cls in cluster.workload.hosted},
            idle_after=cluster.workload.idle_after,
            own_checkpoints=options.checkpoint_bytes,
            max_concurrent_epochs=max(2, options.max_concurrent),
            recording_bytes_max=options.recording_bytes_max,
            in_flight_bytes_max=cluster.workload.in_flight_bytes_max,
            control=control,
            wire=self._wire,
            local=None if self.folder is None else str(ROOT),
            folder=cast("LocalFolder | None", self.folder),
            sinks=sinks,
            effects=cluster.workload.effect_ledger(self) or "",
            clock=ProcessClock(self),
            boot_id=self.boot_id,
            observer=self.observer,
            durability="turn" if options.turns else "epoch",
        )
        self.machine = ParticipantMachine(ParticipantId(name))
        self.hosts = []
        self.scheduler = cast("TurnScheduler", NoScheduler())
        self.control = cast("Any", dialer)

    def _taker(self, kind: str) -> Callable[[str], Agent]:
        def take(name: str) -> Agent:
            agent = self.cluster.workload.take(f"{kind}/{name}")
            self.cluster.workload.taken(self, agent)
            return agent

        return take

    def start(self) -> None:
        """Run the program."""
        delay = self.control_random.below(50_000_000)
        self.later(delay, self._begin)

    def _begin(self) -> None:
        self.main = self.loop.create_task(self._run(), name="main")
        self.main.add_done_callback(self._ran)

    async def _run(self) -> str:
        """What a user's program does with a participant."""
        try:
            async with self.participant as participant:
                async for event in participant.events():
                    self._heard(event)
        except SnapshotError as error:
            return str(error)
        return "left"

    def _heard(self, event: ParticipantEvent) -> None:
        """Read the participant's events, as a user's program may."""
        if isinstance(event, EpochCommitted | EpochAborted):
            how = "committed" if isinstance(event, EpochCommitted) else "aborted"
            self.cluster.oracles.told(self.name, int(event.epoch), how)

    def _ran(self, main: asyncio.Future[str]) -> None:
        if main.cancelled():
            self.end("stopped")
            return
        error = main.exception()
        if error is None:
            self.end(main.result())
        elif not isinstance(error, Killed):
            self.loop.fail(error)

    def restored_begins(self, restored: bool) -> None:  # noqa: FBT001 - the effect's field
        """Its agents run from here on."""
        self.ghost.begun(restored=restored)

    def has_begun(self, driver: Driver) -> None:
        """The participant has started, and has its parts."""
        self.driver, self.machine, self.hosts = driver, driver.machine, driver.hosts

    def entered(self) -> None:
        """The participant has restored its agents and turns to the others."""
        assert self.driver is not None, "its parts are there"
        self.scheduler = self.driver.scheduler

    def die(self) -> None:
        """See `Process`."""
        killed = self.alive and not self.drivers.over
        super().die()
        self.loop.drop()
        if isinstance(self.folder, FolderOfLife):
            if killed:
                self.loop.threads.die(self.folder.disk)
            self.folder.dead = True

    def ingest(self, agent: str, message: object) -> Overloaded | Refused | None:
        """See `ParticipantLife`: the product's own."""
        with self.loop.entered():
            try:
                self.participant.ingest_nowait(agent, message)
            except (Overloaded, Refused) as refusal:
                return refusal
        self.loop.check()
        return None

    def run(self, work: Coroutine[Any, Any, None], *, name: str) -> None:
        """See `ParticipantLife`."""
        self.loop.create_task(work, name=name).add_done_callback(self._user_ended)

    def _user_ended(self, task: asyncio.Future[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, Killed):
            self.loop.fail(error)

    async def give(self, agent: str, message: object, token: str) -> Taken:
        """See `ParticipantLife`: the product's own."""
        return await self.participant.ingest(agent, message, token=token)

    async def say(self, token: str, value: object) -> str:
        """See `ParticipantLife`: the product's own."""
        return (await self.participant.answer(token, value)).value

    @property
    def input_comes(self) -> bool:
        """See `ParticipantLife`: the product's own."""
        return self.member and self.driver is not None and self.driver.input.busy

    def parked_steps(self) -> list[str]:
        """See `ParticipantLife`: the product's own."""
        if not self.member:
            return []
        return [parked.token for parked in self.participant.parked]

    async def settle(self, token: str, settlement: Settlement) -> Entry:
        """See `ParticipantLife`: the product's own."""
        return await self.participant.settle(token, settlement)

    async def consult(self, what: ConsultRequest) -> Consulted:
        """See `ParticipantLife`: the product's own."""
        asked = Consult(session=int(self.machine.session), request=1, what=what)
        assert self.driver is not None, "whoever is asked has begun"
        return await self.driver.operator_answers.answer(asked)

    def open_questions(self) -> list[tuple[str, str]]:
        """See `ParticipantLife`: the product's own."""
        if not self.member:
            return []
        return [(question.token, str(question.question["order"])) for question in self.participant.questions()]

    # --- from the network, and from faults ----------------------------------------------------------------------------

    def frame_received(self, frame: bytes) -> None:
        """A callback of the loop."""
        self.loop.call_soon(self._wire.frame_received, frame)

    def order_comes_late(self, message: ToParticipant) -> None:
        """See `ParticipantLife`."""
        assert self.driver is not None, "it has had orders before"
        self.loop.call_soon(self.driver.coordinators.control_received, message)

    def peer_connected(self, peer: str) -> None:
        """A callback of the loop."""
        self.loop.call_soon(self._wire.peer_connected, peer)

    def peer_disconnected(self, peer: str, reason: str) -> None:
        """A callback of the loop."""
        self.loop.call_soon(self._wire.peer_disconnected, peer, reason)

    def leave(self) -> None:
        """Leave in order, in half of the cases after everything is done here."""
        drain = bool(self.control_random.chance(1, 2))
        self.loop.create_task(self._leave(drain=drain), name="leave")

    async def _leave(self, *, drain: bool) -> None:
        try:
            # With little time, turns are cut short.
            seconds = self.control_random.pick((3.0, LEAVE_SECONDS)) if self.deploying else LEAVE_SECONDS
            await self.participant.leave(timeout=seconds, drain=drain, keep_agents=self.deploying)
        except (TimeoutError, SnapshotError) as error:
            self.note("LeaveFailed", str(error))
            if self.deploying and isinstance(error, TimeoutError):
                self.leave()

    def stop(self) -> None:
        """The program is told to end, as by Ctrl-C."""
        if self.main is not None:
            self.main.cancel()
