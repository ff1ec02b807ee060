"""Constructs and connects the state machine and the parts (components) of a participant's driver.

No part references the driver. Each receives the shared `Core` and its other dependencies through its constructor, so it
can be read alone. To add a part, subclass `Part`, construct it here, and add it to the list of parts.
"""

# ruff: noqa: PLW0108 - lambdas defer the lookup of parts that are constructed later

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from functools import partial
from typing import TYPE_CHECKING, cast

from participant.effects.coverage import NONE, covered_by_none
from participant.logs.inputs import digests_with
from participant.machine.machine import ParticipantMachine
from participant.runtime.api.calling.caller import ExternalCaller
from participant.runtime.api.ingress.backpressure import Backpressure
from participant.runtime.api.ingress.host_api import HostApi
from participant.runtime.api.ingress.input_gate import InputGate
from participant.runtime.api.ingress.reads import Reads
from participant.runtime.api.ingress.replies import Replies
from participant.runtime.api.ingress.streams import Streams
from participant.runtime.base.clock import LoopClock
from participant.runtime.base.repeated_errors import RepeatedErrors
from participant.runtime.base.scratch import ScratchFile
from participant.runtime.base.tasks import TaskSet
from participant.runtime.cluster.control.activity import ActivityReporter
from participant.runtime.cluster.control.coordinator_link import CoordinatorLink
from participant.runtime.cluster.control.heartbeats import Heartbeats
from participant.runtime.cluster.control.membership import Membership
from participant.runtime.cluster.control.requests import Requests
from participant.runtime.cluster.control.retention import Retention
from participant.runtime.cluster.hosting.admission import Admission
from participant.runtime.cluster.hosting.arrival import Arrival
from participant.runtime.cluster.hosting.creation_retries import CreationRetries
from participant.runtime.cluster.hosting.departure import Departure
from participant.runtime.cluster.hosting.folder_check import FolderCheck
from participant.runtime.cluster.hosting.forgetting import Forgetting
from participant.runtime.cluster.hosting.on_demand import OnDemand
from participant.runtime.cluster.hosting.release import ShardRelease
from participant.runtime.cluster.hosting.restorer import Restorer
from participant.runtime.cluster.hosting.scrubber import Scrubber
from participant.runtime.cluster.operators.agent_list import list_agents
from participant.runtime.cluster.operators.answers import OperatorAnswers
from participant.runtime.cluster.operators.failure_answers import answer_blocked_turns
from participant.runtime.cluster.operators.failures import Failures
from participant.runtime.cluster.operators.inspection import Inspection
from participant.runtime.execution.history import Recorder
from participant.runtime.execution.outputs import OutputDelivery
from participant.runtime.execution.outside_changes import OutsideChanges
from participant.runtime.execution.scheduling.held_messages import HeldMessages
from participant.runtime.execution.scheduling.process_end import ProcessEnd
from participant.runtime.execution.scheduling.scheduler import TurnScheduler
from participant.runtime.execution.scheduling.targets import TargetCheck
from participant.runtime.execution.sleep.sleepers import Sleepers
from participant.runtime.execution.sleep.sleeping_turns import SleepingTurns
from participant.runtime.execution.sleep.unused_schedules import UnusedSchedules
from participant.runtime.execution.sleep.waker import Waker
from participant.runtime.execution.steps.gaps import GapWatch
from participant.runtime.execution.steps.runner import StepRunner
from participant.runtime.execution.unsaved_changes import UnsavedChanges
from participant.runtime.execution.workflow_ends import WorkflowEnds
from participant.runtime.lifecycle.listeners import (
    DeliveryOutcomes,
    DriverAgentLoader,
    DriverCallEnvironment,
    DriverTurnLogger,
    EpochOutcomes,
    StepOutcomes,
    TurnLogOutcomes,
    TurnOutcomes,
)
from participant.runtime.network.connection.client import ControlClient
from participant.runtime.network.connection.loop_watch import LoopWatch
from participant.runtime.network.transports.peer_link import PeerLink
from participant.runtime.network.transports.peer_watch import PeerWatch, Watched
from participant.runtime.persistence.disk.copy_detector import CopyDetector
from participant.runtime.persistence.epochs.key_upkeep import KeyClock, KeyUpkeep
from participant.runtime.persistence.epochs.writer import EpochWriter
from participant.runtime.shared.alerts import AlertCollector, disk_alerts, mistake_alerts
from participant.runtime.shared.core import Core
from participant.runtime.shared.event_stream import EventStream
from participant.runtime.shared.lease import LeaseManager
from participant.runtime.shared.lifetime import Lifetime
from participant.runtime.shared.observer import Observer, observed_input
from protocol.channels.frames import FrameCodec
from protocol.control.messages import Registered, TaskAnswered, TasksChanged
from protocol.errors import OutboxFull, SnapshotError
from protocol.system.disk_space import DiskSpace

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from participant.config import ParticipantConfig
    from participant.machine.events import Delivery, Event
    from participant.runtime.api.ingress.sources import Sources
    from participant.runtime.base.part import Part
    from participant.runtime.cluster.tasks.discards import Discards
    from participant.runtime.cluster.tasks.local import LocalTasks
    from participant.runtime.execution.turn_log.log import TurnLog
    from participant.runtime.lifecycle.erasure import Erasure
    from participant.runtime.network.connection.in_database import WorkerControl
    from participant.runtime.persistence.postgres.folder import DatabaseFolder
    from participant.runtime.shared.program import Program
    from participant.runtime.shared.resources import Resources
    from participant.runtime.workspaces.service import WorkspaceService
    from protocol.control.alerts import Restart
    from protocol.outputs.output import Output


class Wiring(ABC):
    """The base of `participant.runtime.lifecycle.driver.Driver`, which describes the arguments."""

    def __init__(
        self,
        config: ParticipantConfig,
        program: Program,
        resources: Resources,
        *,
        boot_id: str,
        lifetime: Lifetime,
        events: EventStream,
        observer: Observer | None,
    ) -> None:
        self._outputs_changed = asyncio.Event()
        self._local_tasks: LocalTasks | None = None
        self.discards: Discards | None = None
        """Created with `local_tasks`."""
        self._erasure: Erasure | None = None
        self._workspaces: WorkspaceService | None = None
        self.id = config.participant_id
        self.config = config
        self.program = program
        self.roster = program.roster
        self.sinks = resources.sinks
        self.store = resources.store
        self.dry_run = resources.dry_run
        self.clock = resources.clock
        self.lifetime = lifetime
        self.events = events
        self.observer = observer
        self.tasks = TaskSet(self._crashed)
        self.machine = ParticipantMachine(
            self.id,
            max_concurrent_epochs=config.max_concurrent_epochs,
            recording_bytes_max=config.recording_bytes_max,
            entered=resources.entered,
            has_disk=config.local is not None or bool(config.log),
            logged=config.durability == "turn",
            digests=digests_with(program.registry, program.versions),
        )
        self.core = Core(
            id=self.id,
            cluster=config.cluster,
            machine=self.machine,
            clock=self.clock,
            tasks=self.tasks,
            roster=self.roster,
            lifetime=lifetime,
            errors=RepeatedErrors(self.clock),
            feed=self.feed,
            wake=self.wake,
            end=self.end,
        )
        self.space = DiskSpace() if resources.folder is None else resources.folder.space
        folder = self._folder = resources.folder
        self.log = resources.log
        self.wire = wire = resources.wire
        self.peers = PeerLink(
            self.id,
            codec=FrameCodec(config.cluster_name, resources.keys),
            wire=resources.wire,
            feed=self.feed,
        )
        self.control = resources.control
        self._loop_watch = LoopWatch(
            self.id,
            boot_id,
            coordinators=resources.control.urls if isinstance(resources.control, ControlClient) else (),
            token=resources.keys.participant_token(self.id),
            ca_file=config.ca_file,
            authority=getattr(resources.control, "authority", None),
            wake=self.wake,
            running=lambda task: self.scheduler.running_in(task),
            cooldown=isinstance(resources.clock, LoopClock),
            lacks_database=partial(_lacks_database, resources),
        )
        if not program.alone:
            program.allow_carrying(named=resources.shared_log is not None)
        # A part receives earlier parts directly, and single functions of later parts through lambdas.
        self._make_effects(resources)
        self._make_turns(resources, boot_id)
        self.folder_check = None
        if folder is not None and resources.log is not None and self.input.log is not None:
            effects = None if self.steps is None else self.steps.extras
            self.folder_check = FolderCheck(
                self.core,
                folder,
                resources.log.effects,
                input_log=self.input.log,
                effects=effects,
                boot_id=boot_id,
                report_alerts=lambda: self.heartbeats.report_waiting(),
            )
        self._make_hosting(resources)
        self.sources = self._make_sources(resources)
        self._make_control(resources, boot_id)
        path = None if folder is None else folder.path
        self._original = None
        if path is not None and observer is None and resources.shared_log is None:
            self._original = CopyDetector(path, self.tasks)
        peer_watch = None
        if isinstance(wire, Watched):
            peer_watch = PeerWatch(
                self.id, wire, self.clock, self.heartbeats.report_waiting, self.coordinators.ask_callbacks
            )
        parts = (
            self.membership,  # first, since the agents start when it enters a topology
            self.lease,
            self.targets,
            self.held_messages,
            self.steps,
            self.gaps,
            self.admission,
            self.restorer,
            self.arrival,
            self.sleepers,
            self.sleeping,
            self.waker,
            self.release,
            self.on_demand,
            self.creation_retries,
            self.forgetting,
            self.scheduler,
            ProcessEnd(self.scheduler, self.clock, path) if observer is None else None,  # not in a simulated world
            self.epoch_writer,
            self.key_upkeep,  # after the writer, which records what a committed epoch has stored
            self.scrubber,
            self.output_delivery,
            self.turn_log,
            self.workflow_ends,
            self.unsaved,
            self.history,
            self.input.log,
            self.failures,  # after the scheduler, which must have an added agent before this starts it again
            self.replies,
            self.reads,
            self.streams,
            self.caller,
            self.host_api,
            self.activity,
            self.retention,
            self.folder_check,
            self._original,
            OutsideChanges(),
            UnusedSchedules(self.core, program, self.sleepers),
            self._workflow_schedules(program),
            peer_watch,
            resources.certificate_watch,
            self.sources,
            program.hooks,
        )
        self._parts: list[Part] = [part for part in parts if part is not None]
        """In the order in which they learn of agents, epochs and rollbacks. They are closed in the reverse order."""
        self.alerts.sources.append(partial(mistake_alerts, program.mistakes))
        self.alerts.sources += (partial(disk_alerts, self.space), *(part.alerts for part in self._parts))
        self.roster.on_files = partial(self._add_workspace_service, resources)
        if any(hasattr(cls, "__cleancut_files__") for cls in program.classes):
            self._add_workspace_service(resources)
        self.roster.subscribe(self._parts)

    def _workflow_schedules(self, program: Program) -> Part | None:
        if program.stands_in or not any(cls.__cleancut_fallback__ for cls in program.classes):
            return None
        from participant.runtime.cluster.hosting.workflow_schedules import WorkflowSchedules

        return WorkflowSchedules(self.core, program, self.input)

    def _awake(self, agent: str) -> None:
        self.roster.woken(agent)
        self.replies.recheck_callers(agent)
        self.release.woken(agent)
        if self._local_tasks is not None:
            self._local_tasks.woken(agent)

    def local_tasks(self) -> LocalTasks:
        """Return the components behind task handles. They are created on first use."""
        if self._local_tasks is None:
            from participant.runtime.cluster.tasks.discards import Discards
            from participant.runtime.cluster.tasks.local import LocalTasks
            from participant.runtime.cluster.tasks.requests import TaskRequests
            from participant.runtime.cluster.tasks.waits import TaskWaits

            self.discards = Discards(
                self.program,
                scheduler=self.scheduler,
                sleepers=self.sleepers,
                tokens=None if self.steps is None else self.steps.tokens,
                history=self.history,
                turn_log=self.turn_log,
            )
            requests = TaskRequests(self.core, self.control)
            self._parts.append(requests)
            self._local_tasks = LocalTasks(
                self.core,
                requests=requests,
                undoable_kinds=[cls.kind for cls in self.program.classes if cls.__cleancut_undo__],
                waits=TaskWaits(self.core, requests, self.scheduler.calls),
                scheduler=self.scheduler,
                sleepers=self.sleepers,
                sleeping=self.sleeping,
                failures=self.failures,
                gate=self.input,
                turn_log=self.turn_log,
            )
            self.alerts.sources.append(self._local_tasks.waits.alerts)
        return self._local_tasks

    def _get_erasure(self, resources: Resources) -> Erasure:
        """Return the component behind ``cleancut agent erase``. It is created on first use."""
        if self._erasure is None:
            from participant.runtime.lifecycle.erasure import Erasure

            self._erasure = Erasure(
                core=self.core,
                resources=resources,
                inputs=self.input.log,
                turn_log=self.turn_log,
                steps=self.steps,
                key_upkeep=self.key_upkeep,
                replies=self.replies,
                sleepers=self.sleepers,
                retention=self.retention,
                history=self.history,
                workspaces=lambda: self._workspaces,
            )
        return self._erasure

    def _task_message(self, message: Registered | TasksChanged | TaskAnswered) -> None:
        if isinstance(message, TaskAnswered):
            self.local_tasks().requests.answered(message)
        elif isinstance(message, TasksChanged):
            self.local_tasks().update(message.changes)
        elif message.tasks or self._local_tasks is not None:
            self.local_tasks().registered(message.tasks or {})

    def _add_workspace_service(self, resources: Resources) -> None:
        """Add the part for workspaces. The class of a factory's agents is known only when the first one comes."""
        from participant.runtime.workspaces.service import WorkspaceService

        service = WorkspaceService(
            self.core,
            self.config,
            self.program,
            resources,
            epoch_writer=self.epoch_writer,
            sleepers=self.sleepers,
            retention=self.retention,
            steps=self.steps,
            has_left=lambda: self.departure.over,
            simulated=self.observer is not None,
        )
        self._workspaces = service
        self.epoch_writer.write_files = service.write
        self.forgetting.files_forgotten = service.forgotten
        self.roster.on_files = None
        self.roster.add_workspaces = service.added
        self.roster.save_outside_edits = self.operator_answers.save_outside_edits = service.save_outside_edits
        self.alerts.sources += (service.alerts,)
        self._parts.append(service)

    def _make_effects(self, resources: Resources) -> None:
        """Create the parts for external effects: steps and outputs."""
        core = self.core
        self.lease = LeaseManager(core, control=self.control, store=resources.store, shared_log=resources.shared_log)
        self.steps: StepRunner | None = None
        """None: there is no effect ledger."""
        self.gaps: GapWatch | None = None
        if resources.effects is not None:
            waits = self.config.durability == "turn" and self.config.effects != ""
            self.steps = StepRunner(
                resources.effects,
                self.roster.hosts,
                cluster=core.cluster_identity,
                fence=lambda: self.machine.fence,
                epoch=lambda: self.machine.newest_epoch,
                clock=self.clock,
                listener=StepOutcomes(core, settled=self.settled, events=self.events),
                hooks=self.program.hooks,
                lease=self.lease,
                input_durable=self.log.inputs.wait_durable if self.log is not None and waits else None,
                before_open=self._before_ledger_opens,
                resident=self.roster.get,
                permit_client=lambda: self.coordinators.permit_client(),
                max_steps=self.config.max_steps,
                keep_tokens=self.config.keep_tokens,
            )
            self.steps.extras.follow(lambda: self.machine.topology is not None)
            self.gaps = GapWatch(
                core, self.steps, lambda: self.heartbeats.report_waiting(), polls=self.observer is None
            )
        self.output_delivery = OutputDelivery(
            resources.sinks,
            self.roster,
            cluster=core.cluster_identity,
            fenced_as=core.minted_identity,
            participant=self.id,
            durability="turn" if self.config.durability == "turn" else "epoch",
            clock=self.clock,
            tasks=self.tasks,
            listener=DeliveryOutcomes(core, events=self.events),
            changed=self._outputs_changed.set,
            delivered=self._outputs_delivered,
            has_room=self._retry_emits,
            is_here=self._is_here,
            keep_refused=self._keep_refused,
            stands_in=bool(self.program.stands_in),
            lease=self.lease,
        )

    async def _before_ledger_opens(self) -> None:
        await self._check_folder()
        if self.turn_log is not None and self.turn_log.is_beginning:
            # Otherwise a crash could keep a step's claim, and lose the order of the turns that led to it.
            await self.turn_log.wait_begun()

    async def _check_folder(self) -> None:
        """Check for a stale folder before an operator's request opens the effect ledger and erases the evidence."""
        if self.folder_check is not None and self.machine.folder_lost_data:
            await self.folder_check.check(late=self.machine.returning)

    def _make_turns(self, resources: Resources, boot_id: str) -> None:
        """Create the parts that accept input, run turns and persist their results."""
        core = self.core
        config = self.config
        self.turn_log: TurnLog | None = None
        """Set with durability ``turn``."""
        if config.durability == "turn":
            from participant.runtime.execution.turn_log import log as turns_log

            assert resources.folder is not None, "the configuration was checked"
            assert resources.log is not None, "it is in the folder"
            turn_log: TurnLog = turns_log.TurnLog(
                resources.folder,
                resources.log,
                cluster=config.cluster,
                participant=self.id,
                listener=TurnLogOutcomes(
                    core,
                    output_delivery=self.output_delivery,
                    outputs_through=lambda number: turn_log.outputs_through(number),
                ),
                tasks=self.tasks,
                outline=self.program.outline(config.targets),
                ledger=self._ledger,
                wants_epoch_bytes=config.own_checkpoints,
                observer=self.observer,
                clocks=getattr(core.clock, "read_clocks", None),
            )
            self.turn_log = turn_log
        self.workflow_ends = WorkflowEnds(core, self.turn_log)
        self.unsaved = UnsavedChanges(core, self.program.cut_clock)
        self.activity = ActivityReporter(
            core, control=self.control, turns=lambda: self.scheduler.executor.turns, logged=self.turn_log is not None
        )
        outcomes = TurnOutcomes(
            core,
            step=self.step,
            output_delivery=self.output_delivery,
            activity=self.activity,
            steps=self.steps,
            turn_log=self.turn_log,
            failed=lambda outcome: self.failures.turn_failed(outcome),
            say_who_waits=lambda: self.heartbeats.report_parked(),
            events=self.events,
            observer=self.observer,
        )
        self.streams = Streams(core, self.peers, lambda: self.sleepers, boot_id)
        self.scheduler: TurnScheduler = TurnScheduler(
            clock=self.clock,
            listener=outcomes,
            loader=DriverAgentLoader(self),
            environment=DriverCallEnvironment(core, self, self.turn_log),
            turn_log=None if self.turn_log is None else DriverTurnLogger(core, self.turn_log),
            streams=self.streams,
            on_error=self.program.on_error,
            tasks=self.tasks,
            steps=self.steps,
            hooks=self.program.hooks,
            backlog=self.roster.backlog,
            errors=core.errors,
        )
        for cls in self.program.classes:
            self.scheduler.admission.flows.priorities.update(
                dict.fromkeys(cls.__cleancut_kinds__, cls.__cleancut_priority__)
            )
        self.history = Recorder(
            core,
            resources.store,
            self.turn_log,
            self.workflow_ends,
            self.scheduler.needing_attention,
            lambda task: self.sleeping.copies(task),
        )
        self.targets = TargetCheck(self.program, self.machine.router, self.scheduler.reschedule)
        self.held_messages = HeldMessages(
            self.program.versions, self.scheduler, self.clock, lambda *letter: self.failures.set_aside(*letter)
        )
        self.input = InputGate(
            core,
            program=self.program,
            backpressure=Backpressure(core, scheduler=self.scheduler, bytes_max=config.in_flight_bytes_max),
            turn_log=self.turn_log,
            about=lambda agent, message: self.failures.describe_dead_letter(agent, message),
            repeated=lambda agent, request: self.replies.repeated(agent, request, self.failures.retry_rejected),
            taken=lambda: self.departure.notify(),
            sleeping_messages=lambda agent: self.sleepers.messages_of(agent),
            reads=lambda: self.reads,
            wait_idle=self.wait_idle,
            deliver_here=observed_input(self.observer, self._deliver_here),
            config=config,
            folder=resources.folder,
            log=resources.log,
            boot_id=boot_id,
            wall_seconds=self._wall_seconds,
            session_confirmed=None if resources.shared_log is None else self.lease.wait_session_confirmed,
        )
        key_clock = KeyClock(self._wall_seconds, self.clock)
        self.epoch_writer = EpochWriter(
            hosts=self.roster.hosts,
            cut_clock=self.program.cut_clock,
            cluster=config.cluster_name,
            participant=self.id,
            store=resources.store,
            clock=self.clock,
            tasks=self.tasks,
            listener=EpochOutcomes(core, input_log=self.input.log, turn_log=self.turn_log),
            ledger=self._ledger,
            before_report=None if self.steps is None else self.steps.rollbacks.wait_rollbacks_known,
            history=self.history.wait_stored,
            new_scratch=partial(
                ScratchFile,
                getattr(resources.folder, "path", None),
                encrypted=getattr(resources.store, "encrypted", False),
            ),
            wall_seconds=key_clock.latest,
        )
        self.key_upkeep = KeyUpkeep(
            lambda: self.machine.inputs,
            store=resources.store,
            clock=key_clock,
            tasks=self.tasks,
            epoch_writer=self.epoch_writer,
            keep_seconds=config.keep_tokens,
            logged_inputs=lambda: 0 if self.input.log is None else self.input.log.record_count,
        )

    def _wall_seconds(self) -> int:
        return max(0, self.scheduler.calls.time_of_day() // 1_000_000_000)

    def _make_hosting(self, resources: Resources) -> None:
        """Create the parts that start, move, restore and delete agents."""
        core = self.core
        config = self.config
        program = self.program
        store = resources.store
        scheduler = self.scheduler
        steps = self.steps
        turn_log = self.turn_log
        observer = self.observer
        gate = self.input
        epoch_writer = self.epoch_writer
        output_delivery = self.output_delivery
        self.waker = Waker(
            core,
            program=program,
            scheduler=scheduler,
            turn_log=turn_log,
            observer=observer,
            awake=self._awake,
            store=store,
            allow_cloudpickle=config.allow_cloudpickle,
        )
        self.sleepers: Sleepers = Sleepers(
            core,
            program=program,
            scheduler=scheduler,
            epoch_writer=epoch_writer,
            waker=self.waker,
            observer=observer,
            steps=steps,
            busy=lambda: self.busy,
            guarded=self.guarded,
            idle_after=config.idle_after,
            new_scratch=epoch_writer.new_scratch,
        )
        sleepers = self.sleepers
        self.sleeping: SleepingTurns = SleepingTurns(core, scheduler, sleepers, self.waker, steps)
        if steps is not None:
            steps.questions.sleeping = self.sleeping
            steps.questions.asking = self.roster.work.asking
        self.replies: Replies = Replies(
            core,
            scheduler=scheduler,
            sleepers=sleepers,
            sleeping=self.sleeping,
            gate=gate,
            turn_log=turn_log,
            key_upkeep=self.key_upkeep,
        )
        self.forgetting = Forgetting(
            core,
            steps=steps,
            scheduler=scheduler,
            sleepers=sleepers,
            waker=self.waker,
            replies=self.replies,
            turn_log=turn_log,
            unsaved=self.unsaved,
            history=self.history,
            observer=observer,
        )
        self.departure: Departure = Departure(
            core,
            program=program,
            scheduler=scheduler,
            sleepers=sleepers,
            gate=gate,
            output_delivery=output_delivery,
            steps=steps,
            turn_log=turn_log,
            drained=self._drained,
            left=lambda: self.retention.left(),
        )
        self.release = ShardRelease(
            core, program=program, scheduler=scheduler, departure=self.departure, steps=steps, turn_log=turn_log
        )
        self.on_demand = OnDemand(
            core,
            program=program,
            sleepers=sleepers,
            forgetting=self.forgetting,
            turn_log=turn_log,
            released=self.release.done,
        )
        self.creation_retries = CreationRetries(
            core, program=program, scheduler=scheduler, waker=self.waker, guarded=self.guarded
        )
        self.failures: Failures = Failures(
            core,
            output_delivery=self.output_delivery,
            versions=program.versions,
            scheduler=scheduler,
            on_demand=self.on_demand,
            sleepers=sleepers,
            forgetting=self.forgetting,
            turn_log=turn_log,
            events=self.events,
            say_who_waits=lambda: self.heartbeats.report_waiting(),
        )
        self.admission = Admission(core, program, resources, allow_cloudpickle=config.allow_cloudpickle)
        self.restorer = Restorer(
            core,
            admission=self.admission,
            program=program,
            config=config,
            sleepers=sleepers,
            epoch_writer=epoch_writer,
            output_delivery=output_delivery,
            input_log=gate.log,
            turns=turn_log,
            covers=self._covers,
            folder_check=self.folder_check,
            store=store,
            keys=resources.keys,
        )
        suspects = None
        # A host with its log in PostgreSQL may have no disk that outlives its process.
        has_shared_turns = resources.shared_log is not None and turn_log is not None
        if observer is None and (config.database or has_shared_turns):
            from participant.runtime.execution.scheduling.shared_suspects import SharedSuspects

            suspects = SharedSuspects(core, cast("DatabaseFolder", resources.shared_log))
            scheduler.executor.detect_crashes(suspects)
        self.arrival = Arrival(
            core,
            suspects=suspects,
            restorer=self.restorer,
            sleepers=sleepers,
            output_delivery=output_delivery,
            steps=steps,
            turn_log=turn_log,
            folder=resources.shared_log or (None if program.alone else resources.folder),
        )
        self.scrubber = Scrubber(core, scheduler=scheduler, epoch_writer=epoch_writer, sleepers=sleepers, store=store)
        self._restart_time: Callable[[], Restart] | None = None
        if turn_log is not None:
            from participant.runtime.cluster.control.restart_time import estimate

            self._restart_time = partial(
                estimate,
                core,
                turn_log,
                epoch_writer=epoch_writer,
                sleepers=sleepers,
                restorer=self.restorer,
                gate=gate,
            )
        self.reads: Reads = Reads(
            core,
            program,
            scheduler,
            sleepers,
            store,
            sleeping=self.sleeping,
            replies=self.replies,
            lease=self.lease,
            turn_log=turn_log,
            unsaved=self.unsaved,
            allow_cloudpickle=config.allow_cloudpickle,
        )

    def _make_sources(self, resources: Resources) -> Sources | None:
        if not self.program.sources:
            return None
        from participant.runtime.api.ingress.sources import Sources

        return Sources(
            self.core,
            self.program,
            resources,
            gate=self.input,
            scheduler=self.scheduler,
            outputs=self.output_delivery,
            overloaded_elsewhere=self._overloaded_elsewhere,
        )

    def _make_control(self, resources: Resources, boot_id: str) -> None:
        """Create the parts that serve the coordinators and clients."""
        core = self.core
        config = self.config
        program = self.program
        control = self.control
        scheduler = self.scheduler
        steps = self.steps
        turn_log = self.turn_log
        gate = self.input
        inspection = Inspection(program, resources, steps, allow_cloudpickle=config.allow_cloudpickle)
        self.retention = Retention(
            core,
            output_delivery=self.output_delivery,
            steps=steps,
            turn_log=turn_log,
            shared_log=resources.shared_log,
            expire_keys=config.expire_keys,
        )
        self.membership = Membership(
            core,
            program=program,
            restorer=self.restorer,
            scheduler=scheduler,
            failures=self.failures,
            gate=gate,
            output_delivery=self.output_delivery,
            retention=self.retention,
            steps=steps,
            turn_log=turn_log,
            inspection=inspection,
            wire=self.wire,
            events=self.events,
        )
        self.host_api = HostApi(core, resources, self.lease, gate, self.replies, self.streams, self.admission.unready)
        self.caller = ExternalCaller(
            core,
            gate=gate,
            replies=self.replies,
            streams=self.streams,
            control=control,
            host_api=self.host_api,
            reads=self.reads,
        )
        self.operator_answers = OperatorAnswers(
            self.roster,
            steps,
            participant=self.id,
            folder=None if resources.folder is None else resources.folder.path,
            resume=scheduler.resume,
            running=lambda: scheduler.running,
            sleeping=self.sleeping,
            failures=self.failures,
            unstored_records=self.history.unstored,
            probe_tasks=lambda query: self.local_tasks().probe(query),
            erase_agent=lambda query: self._get_erasure(resources).answer(query),
            class_of=self.reads.class_of,
            blocked_turns=partial(answer_blocked_turns, self.failures, scheduler, steps, self.input),
            list_agents=partial(list_agents, core, scheduler, self.sleepers),
            clock=self.clock,
        )
        self.alerts = AlertCollector(scheduler.flagged, self.machine, self.clock)
        self.heartbeats: Heartbeats = Heartbeats(
            core,
            sleeping=self.sleeping,
            folder_check=self.folder_check,
            control=control,
            scheduler=scheduler,
            alerts=self.alerts,
            scrubber=self.scrubber,
            retention=self.retention,
            replies=self.replies,
            restart=self._restart_time,
            sources=self.sources,
            steps=self.steps,
        )
        self.scrubber.report_alerts = self.heartbeats.report_waiting
        self.waker.on_damage = self.epoch_writer.on_damage = self.scrubber.read_failed
        requests = Requests(
            core,
            control=control,
            gate=gate,
            inspection=inspection,
            replies=self.replies,
            streams=self.streams,
            operator_answers=self.operator_answers,
            heartbeats=self.heartbeats,
            shared_log=resources.shared_log,
        )
        self.coordinators: CoordinatorLink = CoordinatorLink(
            core,
            config=config,
            program=program,
            heartbeats=self.heartbeats,
            requests=requests,
            retention=self.retention,
            epoch_writer=self.epoch_writer,
            scrubber=self.scrubber,
            activity=self.activity,
            history=self.history,
            lease=self.lease,
            departure=self.departure,
            output_delivery=self.output_delivery,
            input_log=gate.log,
            held_messages=self.held_messages,
            gaps=self.gaps,
            turn_log=turn_log,
            events=self.events,
            resources=resources,
            boot_id=boot_id,
            used_kinds=self.on_demand.used_kinds,
            task_message=self._task_message,
        )

    def settled(self, token: str) -> None:
        """A step was settled. If a turn is parked on it, let that turn run again."""
        for host in self.roster.work.busy():
            if host.parked is not None and host.parked.token == token:
                self.scheduler.resume(host.id)

    def _is_here(self, agent: str) -> bool:
        return self.core.machine.router.is_here(agent)

    def _keep_refused(self, output: Output, reason: str) -> None:
        self.failures.output_refused(output, reason)

    def _outputs_delivered(self, outputs: Sequence[bytes]) -> None:
        self.departure.notify()
        if self.turn_log is not None and outputs:
            self.turn_log.delivered(outputs)

    def _retry_emits(self) -> None:
        if not self.scheduler.running:
            return
        for host in self.scheduler.needing_attention():
            if host.next_retry() is not None:
                host.retry_now(OutboxFull)
                self.scheduler.reschedule(host.id)

    def _ledger(self) -> str:
        """Return the name of this participant's effect ledger."""
        return NONE if self.steps is None else self.steps.extras.ledger_name

    def _covers(self, ledger: str) -> bool:
        """Whether our effect ledger contains all steps of the named one, or that is listed in `settled_ledgers`."""
        covers = covered_by_none if self.steps is None else self.steps.extras.covers
        return ledger in self.config.settled_ledgers or covers(ledger)

    # --- what the parts need of the driver ----------------------------------------------------------------------------

    @abstractmethod
    def end(self, error: SnapshotError | None) -> None: ...

    @abstractmethod
    def _crashed(self, error: BaseException) -> None: ...

    @abstractmethod
    def feed(self, event: Event) -> None: ...

    @abstractmethod
    def _deliver_here(self, delivery: Delivery) -> None: ...

    @abstractmethod
    def _overloaded_elsewhere(self) -> set[str]: ...

    @abstractmethod
    def guarded(self, callback: Callable[[], None]) -> Callable[[], None]: ...

    @abstractmethod
    def step(self, event: Event) -> None: ...

    @abstractmethod
    def wake(self) -> None: ...

    @property
    @abstractmethod
    def busy(self) -> bool: ...

    @abstractmethod
    async def wait_idle(self, *, retries: bool = False) -> None: ...

    @abstractmethod
    async def _drained(self) -> None: ...


def _lacks_database(resources: Resources) -> bool:
    """Whether this is a worker whose coordinator or log cannot use the database. Thread-safe."""
    if not getattr(resources.control, "of_workers", False):
        return False
    log_waits = resources.shared_log is not None and bool(resources.shared_log.space.wait_reason)
    return log_waits or cast("WorkerControl", resources.control).lacks_database()
