"""The `Observer` of a simulated participant. It reports the driver's events and effects to the trace and the oracles.

`process.truth` is the ground truth that the oracles keep about the observed process.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from participant.agents.admission.backlog import Backlog
from participant.agents.persistence.shard_notes import ShardNotes
from participant.effects.parked import Parked
from participant.logs.segment import CorruptLog
from participant.machine.events import (
    AnnounceEarly,
    AnnounceEpoch,
    AnnounceRepeated,
    ChangeShards,
    ChannelsRecorded,
    ControlArrived,
    DeliverToAgents,
    EndSuspended,
    EnterTopology,
    ForgetResumed,
    FrameArrived,
    HaltAgents,
    IncarnationPersisted,
    KeepLocal,
    LocalFailed,
    LocalNotRestored,
    LocalPersisted,
    LocalRestored,
    LogSynced,
    MessageIngested,
    RecordLocal,
    RestoreLocal,
    ResumeAgents,
    TurnCommitted,
)
from participant.runtime.persistence.disk.turn_base import read_base
from participant.runtime.persistence.epochs.loader import Loaded
from participant.snapshots.filed import SleeperIndex
from participant.snapshots.keys.table import KeyTable
from simulations.cluster.loop import Killed
from simulations.oracles.budget import BudgetOracle
from simulations.oracles.recovery.sleep import with_backlog
from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from participant.agents.failures.policies import DeadLettered, Stopped
    from participant.agents.hosting.host import AgentHost
    from participant.machine.events import Effect, Event
    from participant.runtime.lifecycle.driver import Driver
    from participant.runtime.persistence.disk.folder import LocalFolder
    from participant.runtime.persistence.disk.turn_base import Recovered, TurnBase
    from protocol.control.messages import Restore
    from simulations.cluster.participant import ParticipantProcess


class ParticipantObserver:
    """The observer of one process."""

    def __init__(self, process: ParticipantProcess) -> None:
        self._process = process
        self._history = process.cluster.oracles.turns
        self._budget = BudgetOracle(process)
        self.frame = b""
        """The most recently received frame."""
        self._base_on_disk: TurnBase | None = None
        """The base record of the turn log that was on disk at startup."""
        self._restoring: Restore | None = None
        self._resumed_from_log = False
        self._events: dict[type[Any], Callable[[Any], None]] = {
            ControlArrived: self._control_arrives,
            FrameArrived: self._frame_arrives,
            IncarnationPersisted: self._incarnation_persisted,
            LocalFailed: self._part_ended,
            LocalNotRestored: lambda event: process.cluster.probes.hit(f"restore.failed_{event.kind}"),
            LocalPersisted: self._part_ended,
            LocalRestored: self._restored,
            LogSynced: lambda event: self._report(process.cluster.truth.turns.synced, process.truth, event.number),
            MessageIngested: self._ingested,
            TurnCommitted: self._turns_committed,
        }
        self._effects: dict[type[Any], Callable[[Any], None]] = {
            AnnounceEpoch: self._epoch_announced,
            AnnounceRepeated: self._input_skipped,
            ChannelsRecorded: process.probe_channels,
            DeliverToAgents: self._delivered,
            EnterTopology: self._topology_entered,
            ForgetResumed: lambda _: process.truth.sleep.asleep.clear(),
            HaltAgents: self._halted,
            KeepLocal: self._kept,
            RecordLocal: self._recorded,
            RestoreLocal: self._restore_begins,
            ResumeAgents: self._resumed,
            ChangeShards: lambda effect: self._report(process.cluster.handovers.released, process, effect.gone),
            AnnounceEarly: lambda effect: self._report(process.truth.came_early, effect),
            EndSuspended: lambda _: self._report(process.cluster.handovers.ended, process),
        }

    def _report(self, report: Callable[..., None], *arguments: Any) -> None:  # noqa: ANN401 - the call's own
        """Call an oracle. A violation fails the run, even if the product would catch the exception."""
        try:
            report(*arguments)
        except Violation as violation:
            self._process.loop.fail(violation)

    def begins(self, driver: Driver) -> None:
        process = self._process
        process.attach_driver(driver)
        if process.cluster.options.history:
            self._history.watch(process, driver)
        if process.cluster.options.turns:
            try:
                self._base_on_disk = read_base(cast("LocalFolder", process.folder))
            except CorruptLog:
                self._base_on_disk = None
            # Act as an operator who forces the restore after renaming or dropping agents: the old code never returns.
            before = None if self._base_on_disk is None else self._base_on_disk.outline
            if self._base_on_disk and driver.turn_log and before and before.declared != driver.program.declared:
                driver.turn_log.given_up = str(self._base_on_disk.line)

    # --- events -------------------------------------------------------------------------------------------------------

    def event_arrives(self, event: Event) -> None:
        handler = self._events.get(type(event))
        if handler is not None:
            handler(event)

    def effects_ordered(self, event: Event, effects: Sequence[Effect]) -> None:
        process = self._process
        subject: object = event
        detail: object = event
        mark = b""
        if isinstance(event, ControlArrived):
            subject = detail = event.message
        elif isinstance(event, FrameArrived):
            detail = self.frame[:64]
            mark = self.frame[-16:]
        elif isinstance(event, TurnCommitted):
            detail = event.sends
            mark = event.sends[-1][0].id
        if process.alive:
            process.cluster.trace.note(
                process.now, process.name, type(subject).__name__, detail, mark + b"%d" % len(effects)
            )
        if isinstance(event, ControlArrived):
            self._report(process.truth.command_received, event.message, effects)
            if process.cluster.fleet.duplicates and process.truth.session:
                process.cluster.fleet.registered(process)

    def _control_arrives(self, event: ControlArrived) -> None:
        self._process.cluster.record_command(self._process, event.message)

    def _frame_arrives(self, event: FrameArrived) -> None:
        self._report(self._process.parked.arrived, self._process, event.header, event.body)

    def _incarnation_persisted(self, event: IncarnationPersisted) -> None:
        self._report(self._process.truth.persisted, event.incarnation)

    def _ingested(self, event: MessageIngested) -> None:
        self._report(self._process.truth.ingested, event.message)

    def _turns_committed(self, event: TurnCommitted) -> None:
        self._report(self._process.truth.sent, event.sends)

    def _part_ended(self, event: LocalPersisted | LocalFailed) -> None:
        if isinstance(event, LocalPersisted):
            self._history.reported(self._process, event.epoch)
        if self._process.participant.statistics()["capture_store_retries"]:
            self._process.cluster.probes.hit("upload.retried")

    def _restored(self, event: LocalRestored) -> None:
        command = self._restoring
        if command is not None and command.incarnation == event.incarnation:
            driver = self._process.driver
            sleep = self._process.truth.sleep
            assert driver is not None, "it has loaded agents"
            sleep.asleep.clear()
            sleep.adopted(map(driver.sleepers.record, driver.sleepers.asleep))
            loaded = Loaded(
                sleep.hosts(),
                event.state,
                event.unrouted,
                None,
                KeyTable(),
                ShardNotes(),
                {},
                SleeperIndex(),
                Backlog(),
            )
            self._report(self._process.truth.restored, command, loaded)

    # --- effects ------------------------------------------------------------------------------------------------------

    def effect_begins(self, effect: Effect) -> None:
        handler = self._effects.get(type(effect))
        if handler is not None:
            handler(effect)

    def effects_done(self) -> None:
        self._report(self._process.parked.check, self._process)

    def _delivered(self, effect: DeliverToAgents) -> None:
        self._report(self._process.truth.delivered, effect)

    def _input_skipped(self, effect: AnnounceRepeated) -> None:
        self._report(self._process.truth.duplicate_skipped, effect)

    def _recorded(self, effect: RecordLocal) -> None:
        process = self._process
        self._report(process.truth.cut, effect)
        self._history.cut(process, effect.epoch, effect.deadline)
        self._report(process.truth.sleep.cut, process.driver)
        self._report(self._budget.cut, int(effect.epoch))
        process.cluster.trace.note(process.now, process.name, "RecordLocal", effect.epoch, b"%d" % effect.epoch)
        process.probe_cut()

    def _kept(self, effect: KeepLocal) -> None:
        truth = self._process.truth
        truth.base_epoch = max(truth.base_epoch, int(effect.epoch))
        truth.logged_commit(int(effect.epoch))
        self._budget.committed(int(effect.epoch))

    def _epoch_announced(self, effect: AnnounceEpoch) -> None:
        self._report(self._process.truth.announced, effect)

    def _topology_entered(self, effect: EnterTopology) -> None:
        process = self._process
        if effect.first and process.cluster.options.turns and not self._resumed_from_log:
            self._report(process.truth.rejoined if effect.resumed else process.truth.will_begin)
        self._report(process.truth.entered, effect.topology)
        process.parked.enters()
        if effect.first:
            process.member = True
            self._resumed_from_log = False
            if process.cluster.options.history:
                self._history.begins(process, resumed=effect.resumed)
            self._report(process.restored_begins, effect.restored)
            if process.host is None:
                process.cluster.workload.begin(process)

    def _halted(self, effect: HaltAgents) -> None:
        del effect
        self._process.member = False
        self._report(self._process.truth.halted)

    def _resumed(self, effect: ResumeAgents) -> None:
        process = self._process
        assert process.driver is not None, "it has loaded agents"
        arrival = process.driver.arrival
        if process.cluster.fleet.next_arrival:
            process.cluster.fleet.next_arrival.pop()(process)
        if not process.member:  # the first topology of a process that resumes from its log
            self._resumed_from_log = True
            self._report(process.truth.rejoined)
            process.cluster.probes.hit("turns.arrived_again")
        hosts = [host for host in arrival.loaded if not host.forgotten] + process.truth.sleep.adopted(
            (*arrival.asleep.values(), *arrival.filed.records())
        )
        self._report(process.cluster.handovers.resumed, process, effect, with_backlog(hosts, arrival.backlog))

    def _restore_begins(self, effect: RestoreLocal) -> None:
        self._restoring = effect.order

    # --- turns --------------------------------------------------------------------------------------------------------

    def outputs_emitted(self, outputs: Sequence[tuple[bytes, str, bytes]]) -> None:
        self._report(self._process.truth.emitted, outputs)

    def turn_failed(self, outcome: DeadLettered | Stopped | Parked) -> None:
        self._report(self._turn_failed, outcome)

    def replay_held(self, host: AgentHost) -> None:
        """Tell the workload that a turn waits for other code."""
        self._process.cluster.probes.hit("exact.held")
        self._report(self._process.cluster.workload.replay_held, self._process, host)

    def fell_asleep(self, host: AgentHost) -> None:
        self._process.truth.sleep.fell_asleep(host)

    def woke(self, host: AgentHost) -> None:
        self._report(self._process.truth.sleep.woke, host)

    def forgotten(self, agent: str) -> None:
        self._process.truth.sleep.forgotten(agent)
        self._history.note(self._process, agent, b"")

    def _turn_failed(self, outcome: DeadLettered | Stopped | Parked) -> None:
        cluster = self._process.cluster
        if not isinstance(outcome, Parked):
            cluster.workload.on_dead_letter(self._process, outcome)
        else:
            cluster.workload.parked(self._process, outcome)

    # --- the turn log -------------------------------------------------------------------------------------------------

    def log_recovered(self, recovered: Recovered | None, hosts: Iterable[AgentHost], number: int) -> None:
        self._process.truth.sleep.asleep.clear()
        self._history.replayed(self._process, number, recovered)
        if recovered is None:
            details: tuple[Any, ...] = None, number, {}, (), hosts
        else:
            waking = (host.stored_snapshot for host in recovered.hosts if host.stored_snapshot is not None)
            self._process.truth.sleep.adopted(
                (*recovered.shards.asleep.values(), *recovered.shards.filed.records(), *waking)
            )
            self._process.truth.sleep.recovered_backlog = recovered.shards.backlog
            details = recovered.base, number, recovered.streams, recovered.unrouted, hosts
        self._report(self._process.truth.recovered, self._base_on_disk, *details)
        self._process.truth.sleep.recovered_backlog = None

    def log_claimed(self, number: int) -> None:
        self._history.claimed(self._process)
        self._report(self._process.truth.claimed, number)

    def log_begun(self, number: int) -> None:
        self._report(self._process.truth.starts_lineage, number)

    def log_flushed(self, number: int) -> None:
        self._report(self._process.truth.flushed, number)
        self._history.flushed(self._process, number)

    def log_cut(self, epoch: int, number: int) -> None:
        self._report(self._process.truth.logged_cut, epoch, number)

    # --- the end ------------------------------------------------------------------------------------------------------

    def crashed(self, error: BaseException) -> None:
        """Fail the run, unless the simulator itself has just killed the process."""
        if not isinstance(error, Killed):
            self._process.loop.fail(error)
