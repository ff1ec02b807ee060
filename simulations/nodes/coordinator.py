# mypy: ignore-errors
"""A coordinator in the first mode: the product's ledger and leader's machine, driven by the simulator.

When it dies, its memory is lost, and the committed log is not. After a restart it begins with its newest snapshot of the ledger, and applies
later entries again.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, assert_never

import msgspec

from coordinator.leader.ages import Ages
from coordinator.leader.assembler import assemble_from_store
from coordinator.leader.collector import Pace
from coordinator.leader.events import (
    Answer,
    AssembleCut,
    BecameLeader,
    CloseConnection,
    CommandAmbiguous,
    CommandApplied,
    CommandRefused,
    CutAssembled,
    Disconnected,
    EpochUnreadable,
    FenceFailed,
    FenceRaised,
    ForsakeManifest,
    KeepAges,
    LeaderKnown,
    LostLeadership,
    ManifestFailed,
    ManifestForsaken,
    ManifestRefused,
    ManifestStored,
    MessageArrived,
    ParticipantBusy,
    ParticipantConnected,
    Probe,
    Probed,
    Propose,
    RaiseFence,
    ReadEpoch,
    RoundEnded,
    RunJob,
    Send,
    SetTimer,
    SnapshotsUnreadable,
    StoreManifest,
    TimerFired,
)
from coordinator.leader.fences import fence_document, read_epoch_from_store
from coordinator.leader.leader import Leader
from coordinator.ledger import Ledger, SealCommand, encode_command
from coordinator.policy import PolicySettings
from protocol.control.messages import Register, decode_to_coordinator, encode_control
from protocol.epochs.digests import digest, fence_key, manifest_key, snapshot_key
from protocol.errors import ObjectConflict
from protocol.ids import Epoch, Instant
from simulations.mutants.planted import on
from simulations.oracles.reports import HeardReports
from simulations.oracles.stored.rot import check_noticed
from simulations.world.event_queue import Process, Timer
from simulations.world.prng import stream

if TYPE_CHECKING:
    from coordinator.leader.events import Effect, Event
    from protocol.control.busy import Busy
    from protocol.errors import StoreError
    from simulations.nodes.cluster import SimulatedCluster
    from simulations.nodes.control import ControlLine
    from simulations.options import Options

COMPACTED_EVERY: Final = 32
"""Entries between two compactions."""
_BEFORE_PROPOSE: Final = frozenset({"start", "reports", "seal", "commit", "abort", "forsake", "rollback"})
"""Commands with points of the protocol around them."""


_APPLIED: Final = _BEFORE_PROPOSE | {"restored"}


PACE = Pace(epochs=1, pause_ns=100_000_000, retry_ns=500_000_000, period_ns=1_000_000_000)
"""A run lasts seconds, so the collector hardly rests."""


class CoordinatorLife(Process):
    """One process of a coordinator."""

    def __init__(self, cluster: SimulatedCluster, name: str, number: int, dump: tuple[str, int] | None) -> None:
        """Start.

        Args:
            cluster: Where it lives.
            name: Of the coordinator.
            number: Of this life, from 1.
            dump: Snapshot of a ledger, and how many entries it has.
        """
        super().__init__(cluster.world, stream(cluster.options.seed, f"coordinator:{name}"), name)
        self.cluster = cluster
        options = cluster.options
        self.ledger = Ledger(cluster.name)
        self.applied = 0
        if dump is not None:
            self.ledger.load(dump[0])
            self.applied = dump[1]
        self.found = len(cluster.log.entries)
        """Entries that were in the log when it started."""
        self._compacted = self.applied
        self._client = f"{name}.{number}"
        self._answered: set[int] = set()
        """Numbers of its own commands whose attempt has ended."""
        self._reports = HeardReports(self.ledger)
        self.machine = Leader(
            self.ledger,
            coordinator=name,
            client=self._client,
            policy=PolicySettings(
                kind=options.policy,
                after_turns=50,
                overhead_percent=10,
                min_interval_ns=options.interval_ns // 2,
                max_interval_ns=2 * options.interval_ns,
                interval_ns=options.interval_ns,
                pause_ns=options.pause_ns,
                deadline_ns=options.deadline_ns,
                max_concurrent=options.max_concurrent,
                recovery=_policy_word(options),
                durability="turn" if options.turns else "epoch",
                takeover_after_ns=options.takeover_ns,
                max_rollbacks=0,
                fallback="refuse" if options.refuse and not on("policy-ignored") else "newest-good",
            ),
            lease_ns=options.lease_ns,
            fences=cluster.fences,
            fork=None if cluster.forked is None else cluster.forked.fork,
            identity=cluster.store.identity,
            ages=Ages(cluster.ages.get(name)),
            collects=PACE if options.collects and options.runtimes else None,
        )
        self.lines: dict[int, ControlLine] = {}
        self.leads_in: int | None = None
        """Term of the leadership that the machine knows of."""
        self._timer: Timer | None = None
        self._events: list[Event] = []
        self._running = False

    # --- feeding ------------------------------------------------------------------------------------------------------

    def feed(self, event: Event) -> None:
        """Give the machine an event, now or right after the one that it is handling."""
        events = self._events
        events.append(event)
        if self._running:
            return
        self._running = True
        step, note = self.machine.step, self.cluster.trace.note
        try:
            while events and self.alive:
                event = events.pop(0)
                effects = step(event, Instant(self.now))
                note(self.now, self.name, type(event).__name__, event, b"%d" % len(effects))
                self._reports.stepped(event, effects, self.now, leads=self.machine.leading)
                for effect in effects:
                    self._carry_out(effect)
                    if self.is_gone():
                        return
        finally:
            self._running = False

    # --- the log ------------------------------------------------------------------------------------------------------

    def apply_through(self, index: int) -> None:
        """Apply entries of the log up to this many."""
        log = self.cluster.log
        commands, entries = log.commands, log.entries
        while self.alive and self.applied < index and not log.isolated.get(self.name):
            command = commands[self.applied]
            result = log.result_of(self.ledger.apply(entries[self.applied]))
            self.applied += 1
            self.cluster.ghost.entry_applied(self, command, result)
            if self.machine.leading and result["ok"] and command["kind"] in _APPLIED:
                if command["kind"] == "seal" and "reports" in command:
                    self.point("reports.applied")
                if self.alive:
                    self.point(f"{command['kind']}.applied")
                if self.is_gone():
                    return
            client, number = command["id"]
            if client == self._client:
                self._answered.add(number)
            old = self.applied <= self.found
            wall = self.cluster.wall(self.name)
            self.feed(CommandApplied(id=(client, number), result=result, wall=wall, old=old))

    def entries_arrived(self, index: int) -> None:
        """The log has this many entries now: write them to the journal, then apply them."""
        self.point("journal.before_sync")
        if self.alive:
            self.point("journal.after_sync")
        if self.alive:
            self.apply_through(index)
        if self.alive and self.applied - self._compacted >= COMPACTED_EVERY:
            self._compact()

    def _compact(self) -> None:
        """Write a snapshot of the ledger, and a journal without its entries. The process may die at each step."""
        self._compacted = self.applied
        dump = (self.ledger.dump(), self.applied)
        for step in ("journal.before_rewrite", "file.before_rename", "file.after_rename", "journal.after_rewrite"):
            if step == "file.after_rename":
                self.cluster.keep_dump(self.name, dump)
            self.point(step)
            if self.is_gone():
                return

    def install(self, leader: CoordinatorLife) -> None:
        """The leader sends a snapshot in place of entries that it has compacted."""
        if self.leads_in is None and leader.alive and leader.applied > self.applied:
            self.ledger.load(leader.ledger.dump())
            self.applied = leader.applied
            self.cluster.probes.hit("log.snapshot_installed")

    def became_leader(self, term: int, index: int) -> None:
        """The group made this one its leader."""
        self.apply_through(index)
        if self.is_gone():
            return
        if self.leads_in is not None:
            self.leads_in = None
            self.feed(LostLeadership(leader=""))
        self.leads_in = term
        self.feed(BecameLeader(term=term))

    def lost_leadership(self, leader: str, term: int) -> None:
        """It learns that another one leads, and since which term."""
        if self.leads_in is not None and self.leads_in < term:
            self.leads_in = None
            self.feed(LostLeadership(leader=_url(leader)))
        else:
            self.leader_known(leader)

    def leader_known(self, leader: str) -> None:
        """It learns who leads."""
        if self.leads_in is None and leader != self.name:
            self.feed(LeaderKnown(leader=_url(leader)))

    def command_refused(self, identity: tuple[str, int]) -> None:
        """A proposal did not get into the log."""
        self.feed(CommandRefused(id=identity, reason="injected"))

    def command_ambiguous(self, identity: tuple[str, int]) -> None:
        """It is not known whether a proposal got into the log."""
        self.feed(CommandAmbiguous(id=identity, reason="no answer"))

    def command_overdue(self, identity: tuple[str, int]) -> None:
        """Nobody waits for this proposal's result any more."""
        if identity[1] not in self._answered:
            self.command_ambiguous(identity)

    # --- connections --------------------------------------------------------------------------------------------------

    def connected(self, line: ControlLine) -> None:
        """A participant has dialed."""
        self.lines[line.number] = line
        self.feed(ParticipantConnected(connection=line.number))

    def message_arrived(self, line: ControlLine, data: bytes) -> None:
        """A participant said something."""
        if line.number not in self.lines:
            return
        message = decode_to_coordinator(data)
        if isinstance(message, Register) and self.leads_in is None:
            self.feed(LeaderKnown(leader=_url(self.cluster.log.hint(self))))
        self.feed(MessageArrived(connection=line.number, message=message))

    def told_busy(self, session: int, message: Busy) -> None:
        """A watchdog has spoken for a session."""
        self.feed(ParticipantBusy(session=session))

    def disconnected(self, line: ControlLine, reason: str) -> None:
        """A connection is gone."""
        if self.lines.pop(line.number, None) is not None:
            self.feed(Disconnected(connection=line.number, reason=reason))

    def point(self, name: str) -> None:
        """Pass a point of the protocol."""
        self.cluster.probes.point(name, self.name)

    # --- effects ------------------------------------------------------------------------------------------------------

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Send(connection=connection, message=message):
                line = self.lines.get(connection)
                if line is not None:
                    line.to_participant(encode_control(message))
                    kind = type(message).__name__
                    if kind in _SENT:
                        self.point(_SENT[kind])
            case SetTimer(at=at):
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self.call_at(at, self._timer_fired)
            case KeepAges(since=since):
                self.cluster.ages[self.name] = dict(since)
            case Propose(command=command):
                if isinstance(command, SealCommand) and command.reports:
                    self.point("reports.before_propose")
                if command.kind in _BEFORE_PROPOSE and self.alive:
                    self.point(f"{command.kind}.before_propose")
                if self.alive:
                    text = encode_command(command, at=effect.at(self.cluster.wall(self.name)))
                    self.cluster.log.submit(self, text, command.id)
            case CloseConnection(connection=connection, reason=reason):
                line = self.lines.pop(connection, None)
                if line is not None:
                    self.feed(Disconnected(connection=connection, reason=reason))
                    line.close_from_coordinator(reason)
            case Probe():
                self.later(self.cluster.probe_travel(), self._probed, effect)
            case AssembleCut():
                self.later(self.cluster.store.delay(), self._assemble, effect, self.now)
            case StoreManifest():
                self.point("manifest.before_put")
                if self.alive:
                    self._store(effect, self.now)
            case ForsakeManifest():
                self.point("tombstone.before_put")
                if self.alive:
                    self.cluster.store.forsake(
                        self.name, effect, lambda taken, error: self.enter(self._forsaken, effect, taken, error)
                    )
            case RaiseFence():
                self.point("fence.before_raise")
                if self.alive and effect.fence != "store":
                    self.later(self.cluster.store.delay(), self._fence_sink, effect)
                elif self.alive:
                    key, data = fence_key(effect.incarnation), fence_document(self.cluster.name, effect.incarnation)
                    self.cluster.store.put(self.name, key, data, lambda error: self.enter(self._fenced, effect, error))
            case ReadEpoch():
                self.later(self.cluster.store.delay(), self._read_epoch, effect)
            case Answer():
                self.cluster.answers[effect.request] = effect.result
            case RunJob() | RoundEnded():
                raise AssertionError("only the second mode collects")
            case _:
                assert_never(effect)

    def _probed(self, order: Probe) -> None:
        found = self.cluster.found_at(self.name, order.address)
        self.feed(Probed(session=order.session, address=order.address, found=found))

    def _timer_fired(self) -> None:
        self._timer = None
        self.feed(TimerFired())

    def _fence_sink(self, order: RaiseFence) -> None:
        self.cluster.workload.raise_fence(order.incarnation)
        self._fenced(order, None)

    def _fenced(self, order: RaiseFence, error: StoreError | None) -> None:
        if error is not None:
            self.feed(FenceFailed(fence=order.fence, incarnation=order.incarnation, cause=str(error)))
            return
        self.point("fence.after_raise")
        if self.alive:
            self.feed(FenceRaised(fence=order.fence, incarnation=order.incarnation))

    def _read_epoch(self, order: ReadEpoch) -> None:
        store = self.cluster.store
        trouble = store.trouble(self.name, "get", f"manifest of epoch {order.epoch}")
        if trouble is not None:
            self.feed(EpochUnreadable(epoch=order.epoch, final=False, cause=str(trouble)))
            return
        self.feed(read_epoch_from_store(order.epoch, order.manifest, store.reader()))

    def _assemble(self, order: AssembleCut, began: int) -> None:
        self.point("cut.before_assemble")
        if not self.alive:
            return
        store = self.cluster.store
        event: Any
        trouble = None
        for participant, _ in order.request.snapshots:
            trouble = trouble or store.trouble(self.name, "get", f"snapshot of {participant}")
        if trouble is not None:
            event = SnapshotsUnreadable(epoch=order.epoch, participant="", cause=str(trouble))
        else:
            reader = store.reader()
            event = assemble_from_store(order.request, reader, self.cluster.keys)
            if reader.rotten:
                self.cluster.rotten_reads.add(order.epoch)
                self.cluster.probes.hit("rot.noticed_by_assembler")
            if isinstance(event, CutAssembled):
                mended = snapshot_key(digest(event.table))
                check_noticed(self.cluster, order.epoch, [key for key in reader.rotten if key != mended])
        if isinstance(event, CutAssembled):
            self.point("cut.assembled")
            event = CutAssembled(
                epoch=event.epoch,
                previous=event.previous,
                manifest=event.manifest,
                digest=event.digest,
                table=event.table,
                took_ns=self.now - began,
            )
        if self.alive:
            self.feed(event)

    def _forsaken(self, order: ForsakeManifest, taken: bool, error: StoreError | None) -> None:  # noqa: FBT001 - of the store
        if error is not None:
            self.feed(ManifestFailed(epoch=order.epoch, cause=str(error)))
            return
        self.point("tombstone.after_put")
        if self.alive and taken:
            self.feed(ManifestForsaken(epoch=order.epoch, digest=order.digest))
        elif self.alive:
            self.cluster.probes.hit("epoch.found_stored")
            self.feed(ManifestStored(epoch=order.epoch, digest=order.digest))

    def _store(self, order: StoreManifest, began: int, error: StoreError | None = None) -> None:
        put = self.cluster.store.put
        if error is not None:
            self._stored(order, began, error)
        elif order.table:
            key, rest = snapshot_key(digest(order.table)), msgspec.structs.replace(order, table=b"")
            put(self.name, key, order.table, lambda error: self.enter(self._store, rest, began, error))
        else:
            key = manifest_key(Epoch(order.epoch))
            put(self.name, key, order.manifest, lambda error: self.enter(self._stored, order, began, error))

    def _stored(self, order: StoreManifest, began: int, error: StoreError | None) -> None:
        if isinstance(error, ObjectConflict):
            self.cluster.probes.hit("manifest.refused")
            self.feed(ManifestRefused(epoch=order.epoch, cause=str(error)))
            return
        if error is not None:
            self.feed(ManifestFailed(epoch=order.epoch, cause=str(error)))
            return
        self.point("manifest.after_put")
        if self.alive:
            self.feed(ManifestStored(epoch=order.epoch, digest=order.digest, took_ns=self.now - began))


_SENT: Final = {"StartEpoch": "order.sent", "EpochCommitted": "commit.announced", "Restore": "restore.sent"}


def _policy_word(options: Options) -> Literal["auto", "manual", "off"]:
    if not options.recovery:
        return "off"
    return "manual" if options.by_hand else "auto"


def _url(name: str) -> str:
    return f"http://{name}" if name else ""
