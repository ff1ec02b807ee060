"""Registers the participant with the coordinators, sends its reports, and dispatches incoming control messages.

A *gap* is a period whose steps may have run without a surviving record, as after a restore from a backup.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

import msgspec

from participant.events import EpochPartFailed, Lost
from participant.machine.events import ControlArrived, SendControl
from participant.runtime.cluster.control.store_mark import StoreMark
from participant.runtime.shared.program import RENAMED_KIND_REMEDY, Program
from protocol import checks
from protocol.control.messages import (
    AskCallbacks,
    AskRule,
    AskUsedKinds,
    CatalogsChanged,
    CheckObjects,
    Consult,
    Coordinators,
    DialPeer,
    EpochCommitted,
    EpochFailed,
    FromCoordinator,
    FullPrepared,
    GapsChanged,
    HandOver,
    Heartbeat,
    Ingest,
    Inspect,
    LeaseRenewed,
    Left,
    LocalReport,
    NewMember,
    OutputsCleared,
    PeerReached,
    PermitReport,
    PermitsGranted,
    PrepareFull,
    ReachPeer,
    Register,
    Registered,
    Revoked,
    StandIn,
    StartEpoch,
    TaskAnswered,
    TasksChanged,
    UsedKinds,
)
from protocol.errors import ConfigError, RecoveryError, Refused, SnapshotError
from protocol.ports import ConnectsOnFirstUse, DialsPeers, UsesBroker
from protocol.system.failpoints import fp
from protocol.version import __version__

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.config import ParticipantConfig
    from participant.runtime.api.ingress.input_log import InputLog
    from participant.runtime.cluster.control.activity import ActivityReporter
    from participant.runtime.cluster.control.heartbeats import Heartbeats
    from participant.runtime.cluster.control.requests import Requests
    from participant.runtime.cluster.control.retention import Retention
    from participant.runtime.cluster.hosting.departure import Departure
    from participant.runtime.cluster.hosting.scrubber import Scrubber
    from participant.runtime.execution.history import Recorder
    from participant.runtime.execution.outputs import OutputDelivery
    from participant.runtime.execution.permits.client import PermitClient
    from participant.runtime.execution.scheduling.held_messages import HeldMessages
    from participant.runtime.execution.steps.gaps import GapWatch
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from participant.runtime.shared.core import Core
    from participant.runtime.shared.event_stream import EventStream
    from participant.runtime.shared.lease import LeaseManager
    from participant.runtime.shared.resources import Resources

log = logging.getLogger("cleancut.participant")


class CoordinatorLink:
    """The `ControlListener` of one participant."""

    def __init__(
        self,
        core: Core,
        *,
        config: ParticipantConfig,
        program: Program,
        heartbeats: Heartbeats,
        requests: Requests,
        retention: Retention,
        epoch_writer: EpochWriter,
        scrubber: Scrubber,
        activity: ActivityReporter,
        history: Recorder,
        lease: LeaseManager,
        departure: Departure,
        output_delivery: OutputDelivery,
        input_log: InputLog | None,
        held_messages: HeldMessages,
        gaps: GapWatch | None,
        turn_log: TurnLog | None,
        events: EventStream,
        resources: Resources,
        boot_id: str,
        used_kinds: Callable[[], tuple[str, ...]],
        task_message: Callable[[Registered | TasksChanged | TaskAnswered], None],
    ) -> None:
        self._core = core
        self._config = config
        self._program = program
        self._heartbeats = heartbeats
        self._requests = requests
        self._retention = retention
        self._epoch_writer = epoch_writer
        self._scrubber = scrubber
        self._activity = activity
        self._history = history
        self._lease = lease
        self._departure = departure
        self._output_delivery = output_delivery
        self._rules = {}
        if program.rules:
            from participant.runtime.cluster.control.rules import RuleHost

            self._rules = {
                rule.name: RuleHost(core, rule, program.registry, resources.store, resources.control)
                for rule in program.rules
            }
        self._input_log = input_log
        self._held_messages = held_messages
        self._gaps = gaps
        self._turn_log = turn_log
        self.on_log_to_begin: Callable[[NewMember], Awaitable[None]] | None = None
        """Set while this process could still begin its predecessor's turn log."""
        self._events = events
        self._control = resources.control
        self._wire = resources.wire
        carrier = getattr(resources.wire, "inner", resources.wire)  # without the layer that encrypts
        self._broker = carrier if isinstance(carrier, UsesBroker) else None
        self._store_mark = StoreMark(core, resources.store, boot_id) if resources.marks_store else None
        self._dry_run = resources.dry_run
        self._boot_id = boot_id
        self._used_kinds = used_kinds
        self._shared_log = resources.shared_log
        self._task_message = task_message
        """Receives what concerns tasks."""
        self.permits: PermitClient | None = None
        """None until a step has a limit, or the leader asks for permits."""
        self.other_durability: Callable[[], None] | None = None
        """Called instead of stopping if the cluster uses the other durability mode."""
        self.on_recovery_command: Callable[[StandIn], None] = lambda _: None
        """Starts a recovery worker for a lost participant. Only used with a shared log."""
        self.on_drained: Callable[[], None] = lambda: None
        """Hands the named agents over, and joins again."""

    # --- outgoing -----------------------------------------------------------------------------------------------------

    async def connect(self) -> None:
        """Start to connect and register."""
        if self._store_mark is not None:
            await self._store_mark.start()
        await self._control.start(self)

    def send(self, effect: SendControl) -> None:
        """Send a message on behalf of the state machine."""
        message = effect.message
        if isinstance(message, LocalReport):
            fp("report.before_send")
            message = msgspec.structs.replace(message, base=self._retention.base)
        self._control.send(message)
        if isinstance(message, EpochFailed):
            self._events.publish(EpochPartFailed(epoch=message.epoch, phase=message.phase, cause=message.cause))

    def ask_callbacks(self, peer_sessions: tuple[int, ...]) -> None:
        """Ask these peers, through the leader, to connect to this participant."""
        self._control.send(AskCallbacks(session=self._core.machine.session, peer_sessions=peer_sessions))

    def permit_client(self) -> PermitClient:
        """Return the client through which limited steps get their permits."""
        if self.permits is None:
            from participant.runtime.execution.permits.client import PermitClient

            self.permits = PermitClient(self._core.clock, self._core.lifetime, self._send_permit_report)
        return self.permits

    def _send_permit_report(self, report: PermitReport) -> bool:
        return self._control.send(msgspec.structs.replace(report, session=self._core.machine.session))

    def register_message(self) -> Register:
        """The message with which this participant registers.

        Raises:
            RecoveryError: Another process has written a turn log, which registering would discard.
        """
        core = self._core
        config = self._config
        machine = core.machine
        program = self._program
        if self._turn_log is not None and not machine.session and self._turn_log.overtaken:
            error = RecoveryError(f"{core.id}: another process has started a turn log here meanwhile; start again")
            core.end(error)
            raise error
        unfit = None if self._turn_log is None or machine.session else self._turn_log.incompatible
        if self._shared_log is not None and not machine.session and (machine.resumption or unfit):
            # If a recovery worker has advanced the log, registering with stale state would roll back or lose input.
            self._shared_log.check()
        return Register(
            cluster=config.cluster,
            participant=core.id,
            boot_id=self._boot_id,
            build=__version__,
            address=self._wire.address,
            agents=program.declared,
            agent_versions=_versions(program),
            targets=None if config.targets is None else tuple(config.targets),
            session=machine.session,
            incarnation=machine.entered,
            kinds=tuple(sorted(program.factories)),
            hosts=program.hosted,
            dry_run=self._dry_run,
            durability=config.durability,
            written=machine.found,
            resumes=machine.resumption if not machine.session else None,
            unfit=unfit,
            relays_input=(program.agentless and self._input_log is not None) or msgspec.UNSET,
            shared_log=self._shared_log is not None,
            stands_in=program.stands_in,
            former_id=program.former_id,
            catalog=program.versions.catalog,
            renamed_from=_former_kinds(program),
            new_kinds=_new_kinds(program, config),
            dials=isinstance(self._wire, DialsPeers),
            echoes=self._broker is not None,
            marks_store=(self._store_mark is not None and self._store_mark.is_written),
            rules={rule.name: rule.otherwise == "hold" for rule in program.rules},
            may_begin_log=(self.on_log_to_begin is not None and not machine.session) or msgspec.UNSET,
        )

    async def begin_log(self, new: NewMember) -> None:
        """See `ControlListener`."""
        begin, self.on_log_to_begin = self.on_log_to_begin, None
        if begin is not None:
            await begin(new)

    def heartbeat_message(self) -> Heartbeat | None:
        return self._heartbeats.message()

    # --- incoming -----------------------------------------------------------------------------------------------------

    def control_received(self, message: FromCoordinator) -> None:
        """Dispatch a control message. The term and session checks drop those of old leaders or for old sessions."""
        core = self._core
        assert not isinstance(message, Coordinators), "the connection keeps those for itself"
        match message:
            case Ingest() | Inspect() | Consult():
                if message.session == core.machine.session and not core.lifetime.closed:
                    self._requests.serve(message)
            case StandIn():
                if message.session == core.machine.session and not core.lifetime.ended.is_set():
                    self.on_recovery_command(message)
            case HandOver():
                if message.session == core.machine.session and not core.lifetime.ended.is_set():
                    self.on_drained()
            case DialPeer():
                if isinstance(self._wire, ConnectsOnFirstUse):
                    self._wire.call_back(message.peer)
            case ReachPeer():
                core.tasks.spawn(self._reach(message), name=f"reach {message.peer}")
            case AskUsedKinds(request=request):
                self._control.send(UsedKinds(session=core.machine.session, request=request, kinds=self._used_kinds()))
            case PrepareFull() | CheckObjects():
                self._rewrite(message)
            case TaskAnswered():
                self._task_message(message)
            case TasksChanged() | GapsChanged() | CatalogsChanged():
                self._update_tables(message)
            case AskRule() | OutputsCleared() | PermitsGranted():
                self._serve_leader(message)
            case Revoked():
                self._lease.guard.on_response(message)
            case _:
                self._feed_machine(ControlArrived(message=message))

    def _is_current(self, term: int, session: int) -> bool:
        """Whether a message is from the present leader, and for the present session."""
        machine = self._core.machine
        return term == machine.term and session == machine.session

    def _update_tables(self, message: Registered | TasksChanged | GapsChanged | CatalogsChanged) -> None:
        """Adopt what the leader tells all participants. A registration has all three tables."""
        if message.term < self._core.machine.term:
            return
        if isinstance(message, Registered | TasksChanged):
            self._task_message(message)
        if isinstance(message, Registered | GapsChanged) and self._gaps:
            self._gaps.update(message.gaps)
        if isinstance(message, Registered | CatalogsChanged):
            self._held_messages.update(message.catalogs)

    def _serve_leader(self, message: AskRule | OutputsCleared | PermitsGranted) -> None:
        if not self._is_current(message.term, message.session):
            return
        if isinstance(message, OutputsCleared):
            self._output_delivery.cleared(message.clearance)
        elif isinstance(message, PermitsGranted):
            self.permit_client().answered(message)
        elif message.rule in self._rules:
            self._rules[message.rule].ask(message)

    def _feed_machine(self, event: ControlArrived) -> None:
        """Give a message to the state machine, and to the parts that must see it before or after that."""
        core = self._core
        message = event.message
        if isinstance(message, Registered):
            # This precedes the first topology, so no turn of a paused or cancelled task starts in a new process.
            self._update_tables(message)
        if (
            isinstance(message, EpochCommitted)
            and message.session == core.machine.session
            and self._input_log is not None
        ):
            self._input_log.retain(message.kept, message.horizon)
        self._departure.disconnected_since = None
        core.feed(event)
        if core.lifetime.closed:
            return
        if isinstance(message, EpochCommitted):
            self._retention.on_epoch_committed(message)
        # Checked only now, because a registration has just set the machine's term and session.
        if isinstance(message, Registered | StartEpoch | LeaseRenewed) and self._is_current(
            message.term, message.session
        ):
            if isinstance(message, Registered):
                self._output_delivery.cleared(message.clearance)
                if self.permits is not None:
                    self.permits.connected()
                if self._store_mark is not None:
                    self._store_mark.registered()
            if not isinstance(message, StartEpoch):
                self._lease.on_leader_message(message)
            if not isinstance(message, LeaseRenewed):
                self._activity.watch(message.triggers)
                self._history.switch(on=message.history)

    def _rewrite(self, message: PrepareFull | CheckObjects) -> None:
        machine = self._core.machine
        is_current = message.session == machine.session and message.term >= machine.term
        if not is_current or self._core.lifetime.ended.is_set():
            return
        if isinstance(message, CheckObjects):
            self._scrubber.damage_reported(message.packs)
        else:
            self._epoch_writer.full_epoch = message.epoch
            self._control.send(FullPrepared(session=machine.session, epoch=message.epoch))

    async def _reach(self, request: ReachPeer) -> None:
        if self._broker is not None:
            problem = await self._broker.try_peer(request.peer)
        elif isinstance(self._wire, DialsPeers):
            problem = await self._wire.try_address(request.address)
        else:
            return
        session = self._core.machine.session
        self._control.send(PeerReached(session=session, peer=request.peer, address=request.address, problem=problem))

    def control_disconnected(self, reason: str) -> None:
        """Handle a lost connection. The client reconnects automatically."""
        self._departure.disconnected_since = self._core.clock.now()
        self._lease.lease.disconnected()
        self._requests.disconnected()
        if self.permits is not None:
            self.permits.disconnected()
        log.info("connection to the coordinators lost: %s", reason)
        self._events.publish(Lost(reason=reason))

    def control_ended(self, error: SnapshotError) -> None:
        """The connection has ended permanently."""
        core = self._core
        if isinstance(error, Refused) and error.code == "left":
            core.feed(ControlArrived(message=Left(term=core.machine.term, session=core.machine.session)))
        elif isinstance(error, Refused) and error.code == "unfit":
            core.end(RecoveryError(str(error)))
        elif isinstance(error, Refused) and error.code == "renamed-kind":
            mistake = f"{error}, and its agents would start empty. {RENAMED_KIND_REMEDY}"
            core.end(ConfigError("hosts", checks.RENAMED_KIND.describe(mistake)))
        elif isinstance(error, Refused) and error.code == "durability" and self.other_durability is not None:
            self.other_durability()
        elif not self._departure.over:
            core.end(error)


def _former_kinds(program: Program) -> dict[str, tuple[str, ...]]:
    return {cls.kind: former for cls in program.classes if (former := cls.__cleancut_kinds__[1:])}


def _new_kinds(program: Program, config: ParticipantConfig) -> tuple[str, ...]:
    """Return the kinds that the leader must not suspect of being renamed."""
    if program.alone:
        # Folder mode has made its own check. It allows `renamed_from`, because its one host sees all old agents.
        return tuple(sorted({*program.factories, *(agent.partition("/")[0] for agent in program.declared)}))
    return tuple(config.new_kinds)


def _versions(program: Program) -> dict[str, int]:
    """Return the state version of each agent kind, for `Register.agent_versions`."""
    raised = (cls for cls in program.classes if cls.state_version > 1)
    declared = {agent.id.partition("/")[0]: agent.state_version for agent in program.agents}
    return {kind: cls.state_version for cls in raised for kind in cls.__cleancut_kinds__} | declared
