"""A deterministic test cluster: real ledger replicas and leader state machines, with fake participants.

All events run from one queue, ordered by virtual time. There are no threads, clocks or sockets, and randomness comes
from a seed. One list stands in for the Raft log: an entry is committed once it is appended. A typical test::

    world = cluster("a", "b")
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")

A test can inject these faults:

* proposals (`proposal_faults`) are refused, lost, applied without a response, or applied twice;
* coordinators are killed, restarted from a dump, paused (`sleep`) and resumed (`wake`);
* participants stop sending, crash, fail their part of an epoch, and restart;
* the store fails.

These invariants of docs/design/invariants.md are checked throughout a run:

* replicas that applied the same entries have equal digests (I21);
* an epoch has one outcome, which is the same for all members (I11);
* epoch numbers and committed epochs only increase (I10);
* every write of an epoch's manifest has the same bytes (I9);
* a commit is announced only after its manifest is in the store (P2).
"""

from __future__ import annotations

import heapq
import itertools
import json
from dataclasses import dataclass, field
from random import Random
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from coordinator.leader.ages import Ages
from coordinator.leader.assembler import assemble_from_store
from coordinator.leader.events import (
    AbortRequested,
    Answer,
    AssembleCut,
    BecameLeader,
    CloseConnection,
    CommandAmbiguous,
    CommandApplied,
    CommandRefused,
    Disconnected,
    EpochTriggered,
    EpochUnreadable,
    FenceFailed,
    FenceRaised,
    ForsakeManifest,
    KeepAges,
    LostLeadership,
    ManifestFailed,
    ManifestForsaken,
    ManifestRefused,
    ManifestStored,
    MessageArrived,
    ParticipantConnected,
    PolicyChanged,
    Probe,
    Probed,
    Propose,
    RaiseFence,
    ReadEpoch,
    RestoreRequested,
    Send,
    SetTimer,
    SnapshotsUnreadable,
    StoreManifest,
    TimerFired,
)
from coordinator.leader.fences import StoreFence, read_epoch_from_store
from coordinator.leader.leader import Leader
from coordinator.ledger import Ledger, encode_command, parse_result
from coordinator.policy import PolicySettings
from protocol.control.messages import (
    AbortEpoch,
    EpochCommitted,
    EpochFailed,
    EpochProgress,
    EpochSealed,
    Fenced,
    Heartbeat,
    Left,
    LocalReport,
    PackDamage,
    Register,
    Registered,
    RegisterRefused,
    ReportRefused,
    Restore,
    Restored,
    RestoreFailed,
    StartEpoch,
    TopologyAccepted,
    TopologyChanged,
    decode_from_coordinator,
    decode_from_participant,
    encode_control,
)
from protocol.control.written import Written
from protocol.epochs.digests import digest, fence_key, manifest_key, snapshot_key
from protocol.epochs.documents import encode_local_snapshot
from protocol.epochs.manifest import AgentSnapshot, IncomingCut, LocalSnapshot, OutgoingCut
from protocol.epochs.tombstones import decode_tombstone
from protocol.errors import ObjectConflict, ObjectMissing, StoreError
from protocol.ids import ClusterName, Instant
from protocol.keys import ClusterKeys
from protocol.limits import LEASE_NS
from protocol.snapshot.topology import Topology
from protocol.storage.memory import MemoryStore
from protocol.storage.repair import put_manifest, take_manifest_key

if TYPE_CHECKING:
    from protocol.channels.resumption import Resumption
    from protocol.restore.forks import Fork

MS = 1_000_000
SECOND = 1_000_000_000
LEASE_S = LEASE_NS / SECOND
CLUSTER = ClusterName("shop")
KEYS = ClusterKeys.from_secret(b"a secret that is long enough for this test")
EMPTY = digest(b"")
WALL = 1_790_000_000 * SECOND
MANUAL = PolicySettings(kind="manual", pause_ns=0, deadline_ns=2 * SECOND, recovery="off")
EVERY_SECOND = PolicySettings(kind="periodic", interval_ns=SECOND, pause_ns=0, deadline_ns=2 * SECOND, recovery="off")
RECOVERING = PolicySettings(
    kind="manual", pause_ns=0, deadline_ns=2 * SECOND, recovery="auto", takeover_after_ns=5 * SECOND
)


class Coordinator:
    """One coordinator process: a ledger replica and the leader state machine that reads it."""

    def __init__(self, world: World, name: str) -> None:
        self.world = world
        self.name = name
        self.up = True
        self.asleep: list[Any] | None = None
        """Events queued while the process is paused, or None while it runs."""
        self.ledger = Ledger(CLUSTER)
        self.applied = 0
        self.boots = 0
        self.connections: dict[int, FakeParticipant] = {}
        self.ages: dict[str, int] = {}
        """The timestamps of the last `KeepAges` effect. They survive a restart."""
        self.start()

    def start(self) -> None:
        self.boots += 1
        self.log_length_at_start = len(self.world.log)
        """Entries up to here are replayed, not new."""
        self.machine = Leader(
            self.ledger,
            coordinator=self.name,
            client=f"{self.name}.{self.boots}",
            lease_ns=LEASE_NS,
            policy=self.world.policy,
            fork=self.world.fork,
            identity=self.world.identity,
            ages=Ages(self.ages),
        )
        self.timer = 0
        """Serial number of the latest `SetTimer` effect, which supersedes all earlier ones."""

    def feed(self, event: Any) -> None:
        """Pass an event to the leader state machine and execute the resulting effects."""
        if not self.up:
            return
        if self.asleep is not None:
            self.asleep.append(event)
            return
        now = Instant(self.world.now)
        if isinstance(event, CommandApplied):
            self.world.check_invariants(self)
        for effect in self.machine.step(event, now):
            self.world.carry_out(self, effect)

    def apply_through(self, index: int) -> None:
        """Apply log entries until `index` of them have been applied."""
        while self.up and self.asleep is None and self.applied < index:
            text = self.world.log[self.applied]
            result = parse_result(self.ledger.apply(text))
            self.applied += 1
            is_replayed = self.applied <= self.log_length_at_start
            wall = WALL + self.world.now + self.world.wall_offset
            self.feed(CommandApplied(id=_command_id(text), result=result, wall=wall, old=is_replayed))


@dataclass
class FakeParticipant:
    """A simulated participant with one agent and no messages. Attributes change how it behaves."""

    world: World
    id: str
    boot: str = "boot-1"
    targets: tuple[str, ...] | None = None
    agents: tuple[str, ...] = ()
    session: int = 0
    identity: str = ""
    """The cluster identity that the leader returned at registration."""
    connection: int | None = None
    at: Coordinator | None = None
    """The coordinator that it is connected to."""
    silent: bool = False
    """It sends nothing, but its connection stays open."""
    accepts: bool = True
    """Whether it acknowledges new topologies."""
    reports: bool = True
    """Whether it reports its part of each epoch. If not, the test can send `report` itself."""
    fails: str = ""
    """If set, it fails its part of every epoch with this cause."""
    dead: bool = False
    fenced: str = ""
    refused: list[str] = field(default_factory=list)
    refusal_messages: list[str] = field(default_factory=list)
    """Error messages of refused registrations. `refused` has their codes."""
    term: int = 0
    topologies: dict[int, TopologyChanged] = field(default_factory=dict)
    start_commands: list[StartEpoch] = field(default_factory=list)
    ends: dict[int, str] = field(default_factory=dict)
    """Epoch -> ``committed`` or ``aborted``, as announced to it."""
    sealed: list[int] = field(default_factory=list)
    refusals: list[ReportRefused] = field(default_factory=list)
    left: bool = False
    kinds: tuple[str, ...] = ()
    new_kinds: tuple[str, ...] = ()
    rules: dict[str, bool] = field(default_factory=dict)
    durability: str = "epoch"
    shared_log: bool = False
    resumes: Resumption | None = None
    """The position at which its turn log ends."""
    address: str = ""
    """Its listening address. Empty for the in-memory transport, which has none."""
    reachable: bool = True
    """Whether the coordinators can reach its host. If not, probes get no response."""
    firewalled: bool = False
    """A firewall between the coordinators and its machine refuses all connections."""
    probes: list[str] = field(default_factory=list)
    """Results of the leader's probes of its address, in order."""
    dry_run: bool | None = None
    """Whether its store belongs to a dry-run fork. None means the same as the cluster."""
    restores: bool = True
    """Whether it responds to restore commands."""
    restore_fails: tuple[str, str] | None = None
    """Kind and cause with which it fails to restore its part."""
    restore_damage: PackDamage | None = None
    entered: int = 0
    """The highest incarnation that any of its processes has entered. It survives a restart."""
    incarnation: int = 0
    """Incarnation that this process is in."""
    running_incarnation: int = 0
    """Incarnation that its agents run in."""
    placed: tuple[str, ...] = ()
    """The agents that the latest restore command or topology assigned to it."""
    restore_commands: list[Restore] = field(default_factory=list)
    received: list[Any] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.agents = self.agents or (f"worker/{self.id}",)

    # connection

    def connect(self) -> None:
        leader = self.world.leader
        if self.dead or self.left or self.fenced or self.connection is not None:
            return
        if leader is None or not leader.up or leader.asleep is not None:
            self.world.later(50 * MS, self.connect)
            return
        self.connection = next(self.world.connections)
        self.at = leader
        leader.connections[self.connection] = self
        leader.feed(ParticipantConnected(connection=self.connection))
        self.send(
            Register(
                cluster=CLUSTER,
                participant=self.id,
                boot_id=self.boot,
                address=self.address or f"memory:{self.id}",
                agents=self.agents,
                targets=self.targets,
                session=self.session,
                incarnation=self.entered,
                kinds=self.kinds,
                new_kinds=self.new_kinds,
                rules=self.rules,
                durability=self.durability,
                shared_log=self.shared_log,
                resumes=self.resumes,
                # A process that resumes from its log has all that the earlier session wrote.
                written=Written() if self.resumes is None else Written(session=self.resumes.session, epoch=1 << 30),
                dry_run=self.dry_run if self.dry_run is not None else self.world.fork is not None,
            )
        )

    def disconnect(self, reason: str = "gone") -> None:
        if self.connection is None or self.at is None:
            return
        connection = self.connection
        coordinator = self.at
        self.connection = None
        self.at = None
        coordinator.connections.pop(connection, None)
        coordinator.feed(Disconnected(connection=connection, reason=reason))

    def on_closed(self, connection: int) -> None:
        if self.connection == connection:
            self.disconnect("closed by the coordinator")
            self.world.later(20 * MS, self.connect)

    def send(self, message: Any) -> None:
        if self.dead or self.silent or self.connection is None or self.at is None:
            return
        coordinator = self.at
        connection = self.connection
        event = MessageArrived(connection=connection, message=decode_from_participant(encode_control(message)))
        self.world.later(
            self.world.delay(), lambda: connection in coordinator.connections and coordinator.feed(event), lane=self.id
        )

    def heartbeat(self) -> None:
        if self.dead or self.left or self.fenced:
            return
        if self.session and self.connection is not None:
            self.send(Heartbeat(session=self.session))
        self.world.later(500 * MS, self.heartbeat)

    # messages

    def receive(self, connection: int, message: Any) -> None:
        if self.dead or connection != self.connection:
            return
        message = decode_from_coordinator(encode_control(message))
        self.received.append(message)
        if isinstance(message, RegisterRefused):
            if message.code != "not-leader":
                self.refused.append(message.code)
                self.refusal_messages.append(message.sentence)
                self.fenced = message.sentence  # final: it gives up
            return
        assert message.term >= self.term, "received a command of an earlier term after one of a later term"
        self.term = message.term
        match message:
            case Registered():
                self.session = message.session
                self.identity = message.ancestry.identity
            case TopologyChanged():
                self.topologies[message.version] = message
                self._begin(message)
                if self.accepts:
                    self.send(TopologyAccepted(session=self.session, version=message.version))
            case Restore():
                self._restore(message)
            case StartEpoch():
                self.start_commands.append(message)
                self.world.note(("ordered", self.id, message.epoch))
                if message.incarnation == self.running_incarnation:
                    self._take_part(message)
            case AbortEpoch():
                self._record_outcome(message.epoch, "aborted")
            case EpochCommitted():
                assert self.world.store_has(message.epoch), "announced before it was durable"
                self._record_outcome(message.epoch, "committed")
            case EpochSealed():
                self.sealed.append(message.epoch)
            case ReportRefused():
                self.refusals.append(message)
            case Left():
                self.left = True
            case Fenced():
                self.fenced = message.reason

    def _begin(self, message: TopologyChanged) -> None:
        """Start running in the message's incarnation: its topology doubles as the start signal."""
        assert message.incarnation >= self.incarnation
        if message.incarnation != self.running_incarnation:
            self.world.check_may_run(self, message)
        self.incarnation = self.running_incarnation = message.incarnation
        self.entered = max(self.entered, message.incarnation)
        self.placed = next(member.agents for member in message.members if member.id == self.id)

    def _restore(self, message: Restore) -> None:
        self.restore_commands.append(message)
        self.world.check_restore_command(self, message)
        if message.incarnation < self.incarnation or not self.restores:
            return
        if message.incarnation > self.incarnation:
            self.incarnation = message.incarnation
            self.running_incarnation = 0
            self.world.check_entry(self, message)
            self.entered = message.incarnation
        if self.restore_fails is not None:
            kind, cause = self.restore_fails
            failed = RestoreFailed(session=self.session, incarnation=message.incarnation, kind=kind, cause=cause)
            self.send(replace(failed, damage=self.restore_damage))
            return
        self.placed = next(member.agents for member in message.members if member.id == self.id)
        state = digest(f"{message.epoch} {self.placed}".encode())
        self.send(Restored(session=self.session, incarnation=message.incarnation, state=state))

    def _record_outcome(self, epoch: int, outcome: str) -> None:
        assert self.ends.setdefault(epoch, outcome) == outcome, f"epoch {epoch} ended twice at {self.id}"

    def _take_part(self, command: StartEpoch) -> None:
        if self.fails:
            self.send(
                EpochFailed(
                    session=self.session,
                    incarnation=command.incarnation,
                    epoch=command.epoch,
                    phase="encode",
                    cause=self.fails,
                )
            )
            return
        self.send(EpochProgress(session=self.session, epoch=command.epoch, phase="channels"))
        if self.reports:
            self.send(self.report(command.epoch))

    def report(self, epoch: int, **changes: Any) -> LocalReport:
        """Write the local snapshot to the store and return its report. Repeated calls give the same report."""
        command = next(start_command for start_command in self.start_commands if start_command.epoch == epoch)
        snapshot = replace_struct(self.snapshot(command), **changes.pop("snapshot_changes", {}))
        data = encode_local_snapshot(snapshot)
        self.world.store.put(snapshot_key(digest(data)), data)
        fields = {
            "session": self.session,
            "incarnation": command.incarnation,
            "epoch": epoch,
            "snapshot": digest(data),
            "state_bytes": 100,
            "new_bytes": 10,
            "timings": {"record": 1000, "channels": 2000, "encode": 3000, "upload": 4000},
        }
        return LocalReport(**{**fields, **changes})

    def snapshot(self, command: StartEpoch) -> LocalSnapshot:
        members = self.topologies[command.topology].members
        topology = Topology(command.topology, members)
        return LocalSnapshot(
            cluster=CLUSTER,
            participant=self.id,
            incarnation=command.incarnation,
            session=self.session,
            epoch=command.epoch,
            topology=command.topology,
            agents=tuple(AgentSnapshot(id=agent) for agent in sorted(self.placed)),
            outgoing=tuple(
                OutgoingCut(target=channel.target, sent=0, digest=EMPTY) for channel in topology.outgoing(self.id)
            ),
            incoming=tuple(
                IncomingCut(source=channel.source, received=0, closed_at=0, digest=EMPTY, items=0, messages=0)
                for channel in topology.incoming(self.id)
            ),
        )


def replace_struct(struct: Any, **changes: Any) -> Any:
    return replace(struct, **changes)


class World:
    """The event queue, log and store that connect the coordinators and the fake participants."""

    def __init__(
        self,
        *,
        coordinators: int = 3,
        policy: PolicySettings = MANUAL,
        seed: int = 0,
        jitter_ns: int = 0,
        fork: Fork | None = None,
        identity: str = "",
    ) -> None:
        self.fork = fork
        """The origin of the cluster, if it is a fork."""
        self.identity = identity
        """Identity with which the store was made."""
        self.now = 1000
        self.wall_offset = 0
        self.policy = policy
        self.random = Random(seed)
        self.jitter_ns = jitter_ns
        self.serial = itertools.count()
        self.connections = itertools.count(1)
        self.queue: list[tuple[int, int, Any]] = []
        self.lanes: dict[str, int] = {}
        self.log: list[str] = []
        self.term = 0
        self.leader: Coordinator | None = None
        self.store = MemoryStore(CLUSTER)
        self.store_fails = ""
        """If set, reading an epoch and writing a manifest fail with this cause."""
        self.answers: dict[str, dict[str, Any]] = {}
        """Request id, as returned by `ask` -> the leader's response."""
        self.requests = itertools.count(1)
        self.proposal_faults: dict[str, str] = {}
        """Command kind -> fault for its next proposal: ``refuse``, ``lose``, ``silent`` or ``twice``."""
        self.proposal_fault_rate = 0.0
        self.trace: list[tuple[Any, ...]] = []
        self.stop_when: Any = None
        """A hook called after effects, trace entries and newly applied log entries. Its result is ignored."""
        self.fence_fails = ""
        """If set, raising the store's fence fails with this cause."""
        self.corrupt: set[int] = set()
        """Epochs whose manifest cannot be read."""
        self.entering_sessions: dict[tuple[str, int], int] = {}
        """(participant, incarnation) -> the session that entered it through a restore command."""
        self.bases: dict[int, tuple[int, str]] = {}
        """Incarnation -> epoch and manifest of its first restore command."""
        self.manifest_bytes: dict[int, bytes] = {}
        self.digests: dict[int, str] = {}
        self.digest_every = 5
        self.checked_through = 0
        self.seen: dict[int, str] = {}
        """Epoch -> its state at the last invariant check."""
        self.committed = 0
        self.coordinators = [Coordinator(self, f"c{i + 1}") for i in range(coordinators)]
        self.participants: dict[str, FakeParticipant] = {}

    # time

    def later(self, after: int, action: Any, lane: str = "") -> None:
        """Schedule an action `after` nanoseconds from now."""
        at = self.now + after
        if lane:  # Actions on one lane keep their order, like messages on a connection.
            at = max(at, self.lanes.get(lane, 0))
            self.lanes[lane] = at
        heapq.heappush(self.queue, (at, next(self.serial), action))

    def delay(self) -> int:
        return MS + (self.random.randrange(self.jitter_ns) if self.jitter_ns else 0)

    def run(self, seconds: float = 0, *, until: Any = None, limit: float = 60) -> None:
        """Run for some seconds, or until a condition holds. Fails if it never does."""
        end = self.now + int((limit if until is not None else seconds) * SECOND)
        while self.queue and self.queue[0][0] <= end:
            if until is not None and until():
                return
            at, _, action = heapq.heappop(self.queue)
            self.now = max(self.now, at)
            action()
        if until is None:
            self.now = end
        else:
            assert until(), "the condition never held"

    # participants

    def add(self, *names: str, **attributes: Any) -> FakeParticipant:
        """Start a participant for each name, and return the last one."""
        participant = None
        for name in names:
            participant = FakeParticipant(self, name, **attributes)
            self.participants[name] = participant
            self.later(0, participant.connect)
            self.later(500 * MS, participant.heartbeat)
        assert participant is not None
        return participant

    def revive(self, name: str, **attributes: Any) -> FakeParticipant:
        """Start a new process of a participant that was killed, with the same disk."""
        old = self.participants[name]
        assert old.dead or old.fenced or old.refused
        boot = f"boot-{int(old.boot.partition('-')[2]) + 1}"
        kept = {"agents": old.agents, "targets": old.targets, "kinds": old.kinds, "entered": old.entered}
        return self.add(name, boot=boot, **{**kept, **attributes})

    def kill_participant(self, name: str) -> None:
        participant = self.participants[name]
        participant.dead = True
        participant.disconnect("reset by peer")

    # coordinators

    def elect(self, coordinator: Coordinator) -> None:
        """Make this coordinator the leader. It has everything that was committed before."""
        old = self.leader
        self.term += 1
        term = self.term
        self.leader = coordinator
        coordinator.apply_through(len(self.log))
        if old is not None and old is not coordinator:
            old.feed(LostLeadership(leader=f"http://{coordinator.name}"))
        coordinator.feed(BecameLeader(term=term))

    def kill(self, coordinator: Coordinator) -> None:
        coordinator.up = False
        for connection, participant in sorted(coordinator.connections.items()):
            participant.connection = None
            participant.at = None
            assert connection
            self.later(20 * MS, participant.connect)
        coordinator.connections.clear()
        if self.leader is coordinator:
            self.leader = None

    def restart(self, coordinator: Coordinator) -> None:
        """Restart a coordinator from its own snapshot, taken at the moment of the kill."""
        dump = coordinator.ledger.dump()
        coordinator.ledger = Ledger(CLUSTER)
        coordinator.ledger.load(dump)
        coordinator.up = True
        coordinator.asleep = None
        coordinator.start()
        coordinator.apply_through(len(self.log))

    def sleep(self, coordinator: Coordinator) -> None:
        coordinator.asleep = []
        for _, participant in sorted(coordinator.connections.items()):  # they give up on it and look for another
            self.later(500 * MS, lambda p=participant: self._give_up(p, coordinator))
        if self.leader is coordinator:
            self.leader = None

    def _give_up(self, participant: FakeParticipant, coordinator: Coordinator) -> None:
        if participant.at is coordinator and coordinator.asleep is not None:
            participant.disconnect("no answer")
            participant.connect()

    def wake(self, coordinator: Coordinator) -> None:
        waiting = coordinator.asleep or []
        coordinator.asleep = None
        for event in waiting:
            coordinator.feed(event)
        coordinator.apply_through(len(self.log))

    def submit(self, coordinator: Coordinator, text: str) -> None:
        """Append a proposal to the log, subject to faults. As in the Raft library, followers may propose too."""
        id_ = _command_id(text)
        fault = self.proposal_faults.pop(_kind(text), "")
        if not fault and self.random.random() < self.proposal_fault_rate:
            fault = self.random.choice(["refuse", "lose", "silent", "twice"])
        if self.leader is None or fault == "refuse":
            coordinator.feed(CommandRefused(id=id_, reason="no leader"))
            return
        if fault == "lose":
            coordinator.feed(CommandAmbiguous(id=id_, reason="no answer"))
            return
        self.append(text)
        if fault == "twice":
            self.later(30 * MS, lambda: self.append(text))
        if fault == "silent":
            self.later(self.delay(), lambda: coordinator.feed(CommandAmbiguous(id=id_, reason="no answer")))

    def append(self, text: str) -> None:
        self.log.append(text)
        index = len(self.log)
        for coordinator in self.coordinators:
            lag = 0 if coordinator is self.leader else self.random.choice([0, 3 * MS, 40 * MS])
            self.later(lag, lambda c=coordinator: c.apply_through(index))

    # effects

    def carry_out(self, coordinator: Coordinator, effect: Any) -> None:
        """Execute an effect of a leader state machine. The result of I/O comes back later, as an event."""
        match effect:
            case KeepAges():
                coordinator.ages = dict(effect.since)
            case Propose():
                text = encode_command(effect.command, at=effect.at(WALL + self.now + self.wall_offset))
                self.note(("proposed", effect.command.kind))
                self.later(self.delay(), lambda: self.submit(coordinator, text))
            case Send():
                participant = coordinator.connections.get(effect.connection)
                if participant is not None:
                    lane = f"{coordinator.name}>{effect.connection}"
                    self.later(self.delay(), lambda: participant.receive(effect.connection, effect.message), lane=lane)
            case CloseConnection():
                participant = coordinator.connections.get(effect.connection)
                if participant is not None:
                    lane = f"{coordinator.name}>{effect.connection}"
                    self.later(MS, lambda: participant.on_closed(effect.connection), lane=lane)
            case Probe():
                self.later(self.delay(), lambda: coordinator.feed(self._probe(effect)))
            case AssembleCut():
                self.later(self.delay(), lambda: coordinator.feed(self._assemble(effect)))
            case ForsakeManifest():
                self.later(self.delay(), lambda: coordinator.feed(self._abandon_manifest(effect)))
            case StoreManifest():
                self.later(self.delay(), lambda: coordinator.feed(self._store_manifest(effect)))
            case RaiseFence():
                self.later(self.delay(), lambda: coordinator.feed(self._raise_fence(effect)))
            case ReadEpoch():
                self.later(self.delay(), lambda: coordinator.feed(self._read_epoch(effect)))
            case SetTimer():
                self._set_timer(coordinator, effect)
            case Answer():
                assert effect.request not in self.answers, "answered twice"
                self.answers[effect.request] = effect.result
        if self.stop_when is not None:
            self.stop_when()

    def _set_timer(self, coordinator: Coordinator, effect: SetTimer) -> None:
        coordinator.timer += 1
        serial = coordinator.timer
        machine = coordinator.machine

        def fire_if_current() -> None:
            # A later timer or a restart cancels this one.
            if serial == coordinator.timer and machine is coordinator.machine:
                coordinator.feed(TimerFired())

        self.later(max(0, effect.at - self.now), fire_if_current)

    def _read_epoch(self, effect: ReadEpoch) -> Any:
        if self.store_fails:
            return EpochUnreadable(epoch=effect.epoch, final=False, cause=self.store_fails)
        if effect.epoch in self.corrupt:
            return EpochUnreadable(epoch=effect.epoch, final=True, cause="bad checksum")
        return read_epoch_from_store(effect.epoch, effect.manifest, self.store)

    def _probe(self, effect: Probe) -> Probed:
        (target,) = (participant for participant in self.participants.values() if participant.address == effect.address)
        if not target.reachable:
            outcome = ""
        elif target.dead or target.firewalled:
            outcome = "refuses"
        else:
            outcome = "listens"
        target.probes.append(outcome)
        return Probed(session=effect.session, address=effect.address, found=outcome)

    def _assemble(self, effect: AssembleCut) -> Any:
        if self.store_fails:
            return SnapshotsUnreadable(epoch=effect.epoch, participant="", cause=self.store_fails)
        event = assemble_from_store(effect.request, self.store, KEYS)
        self.note(("assembled", effect.epoch, type(event).__name__))
        return event

    def _store_manifest(self, effect: StoreManifest) -> Any:
        if self.store_fails:
            return ManifestFailed(epoch=effect.epoch, cause=self.store_fails)
        known = self.manifest_bytes.setdefault(effect.epoch, effect.manifest)
        assert known == effect.manifest, f"two manifests of epoch {effect.epoch} (I9)"
        try:
            put_manifest(self.store, manifest_key(effect.epoch), effect.manifest)
        except ObjectConflict as error:
            return ManifestRefused(epoch=effect.epoch, cause=str(error))
        except StoreError as error:
            return ManifestFailed(epoch=effect.epoch, cause=str(error))
        self.note(("stored", effect.epoch))
        return ManifestStored(epoch=effect.epoch, digest=digest(effect.manifest))

    def _abandon_manifest(self, effect: ForsakeManifest) -> Any:
        if self.store_fails:
            return ManifestFailed(epoch=effect.epoch, cause=self.store_fails)
        taken = take_manifest_key(
            self.store,
            effect.epoch,
            cluster=effect.request.cluster,
            sealed=effect.digest,
            snapshots=dict(effect.request.snapshots),
        )
        self.note(("forsaken" if taken else "found", effect.epoch))
        if taken:
            return ManifestForsaken(epoch=effect.epoch, digest=effect.digest)
        return ManifestStored(epoch=effect.epoch, digest=effect.digest)

    def _raise_fence(self, effect: RaiseFence) -> Any:
        if self.fence_fails:
            return FenceFailed(fence=effect.fence, incarnation=effect.incarnation, cause=self.fence_fails)
        StoreFence(self.store, CLUSTER).raise_to(effect.incarnation, effect.epoch)
        self.note(("fenced", effect.incarnation))
        return FenceRaised(fence=effect.fence, incarnation=effect.incarnation)

    def check_restore_command(self, participant: FakeParticipant, command: Restore) -> None:
        """Check the invariants of a restore command when it reaches a participant."""
        assert self.store.size(fence_key(command.incarnation)) > 0, "ordered before the store was fenced (I23)"
        base = self.bases.setdefault(command.incarnation, (command.epoch, command.manifest))
        assert base == (command.epoch, command.manifest), "two bases of one incarnation (I28)"
        assert command.session == participant.session, "a command for another session (rule 1)"
        assert command.epoch == 0 or self.state_of(command.epoch) == "committed"

    def check_entry(self, participant: FakeParticipant, command: Restore) -> None:
        """Check that a participant enters each incarnation only once, and with only one session."""
        assert command.incarnation > participant.entered, (
            f"{participant.id} enters {command.incarnation} again (rule 1)"
        )
        first_session = self.entering_sessions.setdefault((participant.id, command.incarnation), participant.session)
        assert first_session == participant.session, "two sessions in one incarnation (I24)"

    def check_may_run(self, participant: FakeParticipant, command: TopologyChanged) -> None:
        """Check that a participant's agents may run in an incarnation."""
        record = self.ledger.state.rollbacks.get(command.incarnation)
        if record is not None:
            assert record.state == "done", f"{participant.id} runs in {command.incarnation}: {record.state} (I28)"

    def restore(self, epoch: int | None, reason: str = "", moves: tuple[tuple[str, str], ...] = (), **how: Any) -> str:
        return self.ask(RestoreRequested(request="", epoch=epoch, reason=reason, moves=moves, **how))

    def store_has(self, epoch: int) -> bool:
        try:
            return self.store.size(manifest_key(epoch)) > 0
        except ObjectMissing:
            return False

    # requests

    def ask(self, event: Any) -> str:
        """Send an operator's request to the leader. Return its id, under which `answers` will have the response."""
        request = f"r{next(self.requests)}"
        assert self.leader is not None
        self.leader.feed(replace(event, request=request))
        return request

    def trigger(self, reason: str = "manual") -> str:
        return self.ask(EpochTriggered(request="", reason=reason))

    def abort(self, epoch: int, reason: str = "") -> str:
        return self.ask(AbortRequested(request="", epoch=epoch, reason=reason))

    def set_policy(self, policy: PolicySettings) -> str:
        return self.ask(PolicyChanged(request="", policy=policy))

    # invariant checks

    def note(self, what: tuple[Any, ...]) -> None:
        self.trace.append(what)
        if self.stop_when is not None:
            self.stop_when()

    def running(self, incarnation: int) -> bool:
        """Whether all members run in this incarnation."""
        members = self.ledger.state.topology.members
        return bool(members) and all(
            self.participants[member.id].running_incarnation == incarnation for member in members
        )

    def check_invariants(self, coordinator: Coordinator) -> None:
        """Check the invariants after each entry that a replica has applied."""
        index = coordinator.applied
        if index % self.digest_every == 0:
            actual = coordinator.ledger.digest()
            assert self.digests.setdefault(index, actual) == actual, f"replicas differ after entry {index} (I21)"
        if index <= self.checked_through:
            return  # Another replica has already applied this entry.
        self.checked_through = index
        state = coordinator.ledger.state
        for number, record in sorted(state.epochs.items())[-12:]:
            before = self.seen.get(number)
            allowed = {
                None: ("started",),
                "started": ("started", "sealed", "aborted"),
                "sealed": ("sealed", "committed", "aborted"),
                "committed": ("committed",),
                "aborted": ("aborted",),
            }
            assert record.state in allowed[before], f"epoch {number}: {before} -> {record.state} (I11)"
            if before == "sealed" and record.state == "aborted":
                assert decode_tombstone(self.store.get(manifest_key(number), size_max=1 << 20)), (
                    "a sealed epoch was aborted without a tombstone"
                )
            if before is None:
                assert number == max(self.seen, default=0) + 1, "numbers only grow, by one (I10)"
            if record.state == "committed" and before != "committed":
                assert number > self.committed, "committed epochs strictly increase (I10)"
                self.committed = number
                assert self.store_has(number), "committed before it was durable (P2)"
            self.seen[number] = record.state
            assert record.took_ns >= 0
        if self.stop_when is not None:
            self.stop_when()

    def replicas_agree(self) -> bool:
        """Check that all running replicas have equal digests once they have applied the whole log (I21)."""
        up = [coordinator for coordinator in self.coordinators if coordinator.up and coordinator.asleep is None]
        for coordinator in up:
            coordinator.apply_through(len(self.log))
        return len({coordinator.ledger.digest() for coordinator in up}) == 1

    # queries

    @property
    def ledger(self) -> Ledger:
        """The replica that has applied the most."""
        return max(self.coordinators, key=lambda c: c.applied).ledger

    def epoch(self, number: int) -> Any:
        record = self.ledger.epochs.get(number)
        assert record is not None
        return record

    def state_of(self, number: int) -> str:
        record = self.ledger.epochs.get(number)
        return record.state if record is not None else "none"

    def ready(self) -> bool:
        """Whether an epoch could start now."""
        leader = self.leader
        return leader is not None and leader.machine.leading and not leader.machine.waits_for(Instant(self.now))


def cluster(*names: str, **attributes: Any) -> World:
    """A world with a leader and these members, ready to start an epoch."""
    world = World(**attributes)
    world.elect(world.coordinators[0])
    world.add(*names)
    if world.policy.kind == "manual":
        world.run(until=world.ready)
    return world


def _command_id(text: str) -> tuple[str, int]:
    client, number = json.loads(text)["id"]
    return client, number


def _kind(text: str) -> str:
    return str(json.loads(text)["kind"])
