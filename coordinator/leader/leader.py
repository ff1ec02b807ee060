"""A coordinator's top-level state machine, which runs whether or not it is the leader.

`step` takes one event and returns effects (`coordinator.leader.events`). The machine only reads the local replica of
the ledger, which the driver keeps up to date. To change the ledger, it proposes a command to the consensus group.

A newly elected leader proposes a `LeadCommand`, and does nothing else until that is applied. From then on the ledger
rejects commands of earlier terms, so a deposed leader can change nothing (invariant I20). The new leader then
continues any open work with the same code as for work that it started itself.

A proposal that was refused, or whose outcome is unknown, is retried with the same id (`coordinator.leader.proposals`).
No wall clock is needed: deadlines, leases and the policy are measured by `now`, the driver's monotonic time.

The main components are `coordinator.leader.members`, `coordinator.leader.epochs`, `coordinator.leader.rollbacks` and
`coordinator.leader.schedule`. They share a `LeaderContext`, and reconcile their work with the ledger after each event.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final, assert_never

from msgspec.structs import replace

from coordinator.leader import blame
from coordinator.leader.ages import Ages
from coordinator.leader.collector import Collector, Pace
from coordinator.leader.collector_jobs import Failed
from coordinator.leader.context import LeaderContext
from coordinator.leader.effect_leases import EffectLeases
from coordinator.leader.epochs import Epochs
from coordinator.leader.events import (
    AbortRequested,
    BecameLeader,
    CollectRequested,
    CommandAmbiguous,
    CommandApplied,
    CommandRefused,
    CommandRequested,
    CutAssembled,
    CutRefused,
    DamageFound,
    Disconnected,
    Effect,
    EpochRead,
    EpochTriggered,
    EpochUnreadable,
    Event,
    FenceFailed,
    FenceRaised,
    ForgetRequested,
    JobEnded,
    KeepAges,
    LeaderKnown,
    LeaderLapsed,
    LostLeadership,
    ManifestFailed,
    ManifestForsaken,
    ManifestRefused,
    ManifestStored,
    MarkChecked,
    MessageArrived,
    ParticipantBusy,
    ParticipantConnected,
    PinRequested,
    PolicyChanged,
    Probed,
    ProcessEnded,
    ReadmitRequested,
    RestoreRequested,
    RetentionChanged,
    SetTimer,
    SnapshotsUnreadable,
    TimerFired,
    UnpinRequested,
)
from coordinator.leader.fitness import Fitness
from coordinator.leader.handovers import Handovers
from coordinator.leader.live import LiveNotes
from coordinator.leader.load_balancer import LoadBalancer
from coordinator.leader.members import Members
from coordinator.leader.reachability import Reachability
from coordinator.leader.recovery_workers import RecoveryWorkers
from coordinator.leader.rewrites import SCHEDULED, Rewrites
from coordinator.leader.rollbacks import Rollbacks
from coordinator.leader.rules import Rules
from coordinator.leader.schedule import Schedule
from coordinator.ledger import (
    ConfigureCommand,
    ForgetCommand,
    FoundCommand,
    IdentifyCommand,
    LeadCommand,
    Ledger,
    PinCommand,
    StartCommand,
    UnpinCommand,
)
from coordinator.ledger.commands import CordonCommand, Purpose, RetainCommand, sentence
from coordinator.ledger.records import SEALED, STARTED
from coordinator.policy import (
    PolicySettings,
    book_for_reader,
    earliest_for_caller,
    earliest_for_reader,
    earliest_start,
    exceeds_tolerable_failures,
)
from coordinator.retention import Retention
from protocol.control.alerts import MISSING_AGENT
from protocol.control.messages import (
    Activity,
    EpochFailed,
    EpochProgress,
    EpochRequested,
    FullPrepared,
    Heartbeat,
    Leave,
    LocalReport,
    PeerReached,
    PermitReport,
    Register,
    Release,
    RenewLease,
    Restored,
    RestoreFailed,
    ResumeReady,
    RuleAnswered,
    StandInFailed,
    StreamBroken,
    Suspend,
    ToCoordinator,
    TopologyAccepted,
    UsedKinds,
)
from protocol.control.tasks import LimitWait
from protocol.ids import Instant
from protocol.limits import TOPOLOGY_SETTLE_NS
from protocol.restore.forks import Fork

if TYPE_CHECKING:
    from coordinator.leader.leases import Lease
    from coordinator.leader.limits.allocator import Allocator
    from coordinator.leader.proposals import Proposal
    from coordinator.ledger.results import Result

_MS: Final = 1_000_000
_RETRY_PAUSE_NS: Final = 200 * _MS
OVERTAKEN: Final = frozenset(
    {
        "epoch-committed",
        "epoch-open",
        "incarnation-changed",
        "membership-changed",
        "rollback-open",
        "sealed-open",
        "topology-changed",
        "topology-stale",
    }
)
"""Ledger refusals that only mean that another entry came first. An operator's request is then evaluated again."""


class Leader:
    """One coordinator's machine.

    Args:
        ledger: This process's replica; read only.
        coordinator: This coordinator's id.
        client: The client id of its commands, such as ``c1.5f2a91c0``. It must be new for each process, because
            sequence numbers restart at 1.
        policy: The initial policy, for a ledger that has none yet.
        retention: The initial retention rules. None means the default.
        lease_ns: A participant that is silent this long is lost. 0: the policy's silence timeout applies.
        fences: Names of the stores and sinks that must acknowledge each incarnation before it is restored.
        fork: This cluster's origin, if the store marks it as a fork.
        identity: The store's identity, which an unused ledger adopts. Empty for a store that predates identities.
        ages: Event timestamps saved by this coordinator's earlier processes.
        settle_ns: A join or leave waits this long for others, so that one topology change covers them all.
        collects: The garbage collection schedule. None disables it.
        effect_leases: Whether participants need effect leases, because they can be partitioned from this coordinator.
        in_database: The ledger and all logs share one database, so no log can be older than the ledger. Participants
            are interchangeable workers, which may declare the same agents and have short effect leases.
        is_sole_leader: For a leader elected in a database: whether no other worker can be leading at an instant.
    """

    def __init__(
        self,
        ledger: Ledger,
        *,
        coordinator: str,
        client: str,
        policy: PolicySettings | None = None,
        retention: Retention | None = None,
        lease_ns: int = 0,
        fences: tuple[str, ...] = ("store",),
        fork: Fork | None = None,
        identity: str = "",
        ages: Ages | None = None,
        settle_ns: int = TOPOLOGY_SETTLE_NS,
        collects: Pace | None = None,
        effect_leases: bool = True,
        in_database: bool = False,
        is_sole_leader: Callable[[int], bool] | None = None,
    ) -> None:
        self._context = LeaderContext(ledger, client=client, lease_ns=lease_ns, ages=ages, in_database=in_database)
        self._epochs = Epochs(self._context)
        self._effect_leases = EffectLeases(self._context, needed=effect_leases, is_sole_leader=is_sole_leader)
        self._recovery_workers = RecoveryWorkers(self._context)
        self.fitness = Fitness(self._context, can_commit=is_sole_leader)
        self.reachability = Reachability(self._context)
        self._members = Members(
            self._context,
            self._epochs.where,
            settle_ns,
            self._effect_leases,
            self._recovery_workers,
            self.fitness,
            self.reachability,
        )
        self._rollbacks = Rollbacks(self._context, fences, self._recovery_workers)
        self._handovers = Handovers(self._context)
        self.balancer = LoadBalancer(self._context)
        self._rules = Rules(self._context)
        self.limits: Allocator | None = None
        """None unless this coordinator leads and the cluster uses limits."""
        self.limits_clock: Callable[[], int] | None = None
        """A test's clock for limits. Its owner then feeds a `TimerFired` at `Allocator.due`."""
        self._remote_workers = effect_leases
        self.collector = Collector(self._context, collects, self._epochs.stuck, lambda: self._rollbacks.asked_for)
        self._ledger = ledger
        self._fork = fork
        self._identity = identity
        self._not_founded = "this fork has not been founded yet"
        """Why no participant can register yet."""
        self._coordinator = coordinator
        self._first_retention = retention
        self._first_policy = policy if policy is not None else PolicySettings()
        self._leader = ""
        """Address of the leader, for participants that connect to this coordinator instead."""
        self._active = False
        """The `LeadCommand` of this term is applied."""
        self.schedule = Schedule(self._context)
        self.rewrites = Rewrites(self._context)
        self._requested: str | None = None
        """Reason of an epoch that was asked for and could not start yet."""
        self._requested_for: Purpose = ""
        """The purpose that belongs to that reason."""
        self._caller_waits = False
        """Whether a caller's reply is held until that epoch commits."""
        self._reader_waits = False
        """Whether a search or a total has asked for the next epoch."""
        self._readers_booked_until = Instant(0)
        self._triggers: list[tuple[EpochTriggered, Instant]] = []
        """Queued epoch requests from operators, with their deadlines. They take priority."""
        self._trigger_refused = False
        """An operator's epoch could not start because a member was not ready. The operator will ask again."""
        self._timer: Instant | None = None
        self._leaving_cache = ledger.state.topology, ledger.state.topology.leaving
        """Caches `leaving` per topology, to avoid scanning all members after each event."""

    # --- reading ----------------------------------------------------------------------------------------------------

    @property
    def ages(self) -> Ages:
        """How long ago ledger events happened."""
        return self._context.ages

    @property
    def ledger(self) -> Ledger:
        """This process's replica, for reading."""
        return self._ledger

    @property
    def leading(self) -> bool:
        """This coordinator leads, and its `LeadCommand` is applied: it speaks for the group."""
        return self._active

    @property
    def moves_agents(self) -> bool:
        """Whether agents are on their way to a member, so that no member may report them yet."""
        return self._handovers.has_arrivals or not self._context.leases.all_ready

    @property
    def other_release(self) -> str:
        """The id of a live member that runs another release of Cleancut, or ""."""
        return self._members.other_release

    @property
    def unheard(self) -> str:
        """The id of a live member that has not registered with this leader, or ""."""
        return min((lease.participant for lease in self._context.leases.all() if not lease.has_registered), default="")

    def waits_for(self, now: Instant) -> str:
        """Explain what is blocking the next epoch, or return "" if only the policy is."""
        return self._start_blocker(now)[1]

    def why(self, epoch: int, now: Instant) -> dict[str, Any] | None:
        """What an epoch waits, or waited, for (`coordinator.leader.blame.why`); None for an unknown one."""
        record = self._ledger.epochs.get(epoch)
        if record is None:
            return None
        return blame.why(
            self._epochs.with_reports(record), self._epochs.notes.get(epoch), now, self._epochs.troubles(record)
        )

    def live(self, now: Instant) -> LiveNotes:
        """Return a view of this leader's unreplicated state, for the API."""
        return LiveNotes(self._context, self._epochs, self._rollbacks, self._handovers, self.schedule, now)

    def limit_waits(self, task: str, now: Instant, behind: Iterable[str] = ()) -> list[LimitWait]:
        """Return the limits for which a task waits (`coordinator.leader.limits.view.waits_of_task`)."""
        if self.limits is None:
            return []
        from coordinator.leader.limits.view import waits_of_task

        return waits_of_task(self.limits, self._limits_time(now), task, behind)

    def statistics(self) -> dict[str, int]:
        """Counters for metrics."""
        return {
            "leading": int(self._active),
            "term": self._context.term,
            "sessions": len(self._context.leases),
            "proposals": len(self._context.proposals),
            "open_epochs": len(self._epochs.notes),
            "members_not_ready": len(self._context.leases.not_ready()),
            "struggling": int(exceeds_tolerable_failures(self._ledger.policy, self._ledger.state.failures)),
        }

    # --- the step ---------------------------------------------------------------------------------------------------

    def step(self, event: Event, now: Instant) -> tuple[Effect, ...]:
        """Take one event.

        Args:
            event: See `coordinator.leader.events`.
            now: Monotonic instant of the driver, nanoseconds; never less than in the step before.

        Returns:
            The effects, to be executed in order.
        """
        if isinstance(event, MessageArrived) and self._try_fast_path(event, now):
            return self._context.take_effects()
        self._dispatch(event, now)
        context = self._context
        if len(context.proposals):
            context.out.extend(context.proposals.retries(now))
        if self._active:
            self._reconcile(now)
            self._arm_timer(now)
        elif len(context.proposals):
            self._arm_timer(now)
        return context.take_effects()

    def _try_fast_path(self, event: MessageArrived, now: Instant) -> bool:
        """Handle a frequent message without reconciling all components. Return whether it was one."""
        message = event.message
        if not self._active or not isinstance(message, Heartbeat | EpochProgress | PermitReport):
            return False
        if isinstance(message, Heartbeat) and (message.load or MISSING_AGENT in message.alerts.totals):
            return False
        lease = self._context.leases.lease_of(event.connection)
        if lease is None or lease.session != message.session:
            return False
        lease.heard(now)
        if isinstance(message, Heartbeat):
            self.collector.bases[lease.session] = message.base
            lease.backlogs = message.backlogs or ()
            self._members.wrote(lease.participant, message.written)
            lease.reported(message.alerts, now)
            self.fitness.reported(lease.session, message.alerts, now)
            self.reachability.reported(lease.session, message.alerts, now)
            self._epochs.heartbeat(lease.session, message.open_epochs)
        elif isinstance(message, PermitReport):
            self._permits_reported(message, now)
        else:
            self._epochs.progress(lease, message, now)
        return True

    def _permits_reported(self, report: PermitReport, now: Instant) -> None:
        """Answer a report. There is about one for each limited step, and it concerns only the limits."""
        limits = self._allocator(now)
        limits.reported(report, self._limits_time(now))
        limits.reconcile(self._limits_time(now), is_sure=self._effect_leases.is_leadership_certain(now))
        if self._timer is not None and self._timer <= now:
            return  # it is about to fire, and a new timer would skip what is due
        if self._timer is None or limits.due < self._timer or len(self._context.proposals):
            self._arm_timer(now)

    def _dispatch(self, event: Event, now: Instant) -> None:  # noqa: C901 - a flat match
        match event:
            case BecameLeader():
                self._stop("a new term has started")
                self._lead(event.term)
            case LostLeadership():
                self._leader = event.leader
                self._stop("not-leader")
            case LeaderKnown():
                self._leader = event.leader
            case CommandApplied():
                self._applied(event, now)
            case CommandRefused() | CommandAmbiguous():
                self._context.proposals.attempt_failed(event.id, now)
            case ParticipantConnected():
                self._context.leases.connected(event.connection)
            case MessageArrived():
                self._message(event.connection, event.message, now)
            case ParticipantBusy():
                if (lease := self._context.leases.lease(event.session)) is not None:
                    self._context.leases.busy(lease, now)
                    self.fitness.busy(lease.session, now)
                    self._rollbacks.restoring.busy(lease, now)
            case Disconnected():
                self._members.disconnected(event, now)
            case Probed():
                if self._active:
                    self._members.probed(event, now)
            case MarkChecked():
                self.reachability.mark_checked(event)
            case ProcessEnded():
                self._members.process_ended(event, now)
            case LeaderLapsed():
                self._members.leader_lapsed(event.silent, now)
            case CutAssembled():
                self._epochs.assembled(event, now)
            case CutRefused():
                self._epochs.refused(event, now)
            case SnapshotsUnreadable():
                self._epochs.unreadable(event, now)
            case ManifestStored():
                self._epochs.stored(event, now)
            case ManifestFailed():
                self._epochs.not_stored(event, now)
            case ManifestRefused():
                self._epochs.not_storable(event)
            case ManifestForsaken():
                self._epochs.abandoned(event)
            case TimerFired():
                self._timer = None
            case EpochTriggered():
                self._triggered(event, now)
            case DamageFound():
                self._damage_found(event)
            case AbortRequested():
                self._abort_requested(event, now)
            case PolicyChanged():
                self._policy_changed(event)
            case PinRequested() | UnpinRequested():
                self._name_requested(event)
            case CommandRequested():
                self._command_requested(event)
            case ForgetRequested():
                self._forget_requested(event)
            case RetentionChanged() | CollectRequested() | ReadmitRequested():
                if self._active:
                    self.collector.requested(event)
                else:
                    self._context.refuse(event.request, "not-leader", "this coordinator does not lead")
            case JobEnded():
                self._job_ended(event, now)
            case FenceRaised():
                self._rollbacks.restoring.fence_raised(event, now)
            case FenceFailed():
                self._rollbacks.restoring.fence_failed(event, now)
            case EpochRead():
                self._rollbacks.points.read(event)
            case EpochUnreadable():
                self._rollbacks.points.unreadable(event, now)
            case RestoreRequested():
                if self._active:
                    self._rollbacks.requested(event)
                else:
                    self._context.refuse(event.request, "not-leader", "this coordinator does not lead")
            case _:
                assert_never(event)

    # --- leadership -------------------------------------------------------------------------------------------------

    def _lead(self, term: int) -> None:
        assert term > 0
        self._context.term = term
        self._context.propose(("lead",), LeadCommand(coordinator=self._coordinator))

    def _begin(self, now: Instant) -> None:
        """This leader's `LeadCommand` is applied."""
        self._active = True
        self.schedule.begin(now)
        self._requested = None
        self._requested_for = ""
        self._caller_waits = self._reader_waits = False
        self._members.begin(now)
        self._epochs.begin()
        self.rewrites.begin()
        self._rollbacks.begin(now)
        self.collector.begin(now)
        self._handovers.begin()
        self._recovery_workers.begin()
        self._rules.begin()
        if self._ledger.state.limits:
            self._allocator(now)
        if self._ledger.state.policy is None:
            if self._first_retention is not None and self._ledger.state.retention is None:
                self._context.propose(("retain",), RetainCommand(rules=self._first_retention))
            self._context.propose(("configure",), ConfigureCommand(policy=self._first_policy))
        state = self._ledger.state
        if self._identity and not (state.identity or state.session or state.epoch):
            self._context.propose(("identify",), IdentifyCommand(identity=self._identity))
        else:
            self._initialize_fork()

    def _initialize_fork(self) -> None:
        """If this cluster is a fork, begin from the epoch of the original."""
        fork = self._fork
        if fork is not None and self._ledger.state.origin is None:
            self._context.propose(
                ("found",),
                FoundCommand(
                    epoch=fork.epoch,
                    manifest=fork.manifest,
                    incarnation=fork.incarnation,
                    session=fork.session,
                    members=fork.members,
                    started_at=fork.started_at,
                    origin_cluster=fork.origin_cluster,
                    origin_manifest=fork.origin_manifest,
                    dry_run=fork.dry_run,
                ),
            )

    def _stop(self, reason: str) -> None:
        """Stop acting as the leader. Connections are closed, because participants have to find the next leader."""
        was_leading = self._context.term != 0
        self._active = False
        self._context.term = 0
        self.limits = None
        self._members.end()
        self._epochs.end()
        self._rollbacks.end()
        self.collector.end()
        for trigger, _ in self._triggers:
            self._context.refuse(trigger.request, "not-leader", "leadership was lost before the epoch started")
        self._triggers.clear()
        for request in self._context.proposals.clear():
            self._context.refuse(request, "unknown-outcome", "leadership was lost before the outcome was known")
        connections = self._context.leases.end()
        if was_leading:
            for connection in connections:
                self._context.close(connection, reason)

    # --- commands ---------------------------------------------------------------------------------------------------

    def _applied(self, event: CommandApplied, now: Instant) -> None:
        self._context.set_wall_offset(event.wall - self._limits_time(now))
        ages = self._context.ages
        if ages.applied(event.result, self._ledger.state, now, wall=event.wall, old=event.old):
            self._context.out.append(KeepAges(since=ages.since))
        proposal = self._context.proposals.applied(event.id)
        result = event.result
        if proposal is not None and not result["ok"] and result["code"] == "stale-term" and proposal.request:
            self._context.refuse(proposal.request, "not-leader", "another coordinator leads")
            proposal = None
        if 0 < self._context.term < self._ledger.state.term:
            # Another leader's `LeadCommand` was applied. Step down now, without waiting for the driver to report it.
            self._stop("not-leader")
            return
        if proposal is None:
            return
        if proposal.again is not None and result.get("code") in OVERTAKEN:
            self._dispatch(proposal.again, now)
            return
        if proposal.request:
            self._context.answer(proposal.request, **result)
        self._follow_up(proposal, result, now)

    def _follow_up(self, proposal: Proposal, result: Result, now: Instant) -> None:  # noqa: C901 - a flat match
        """Act on the result of one of this leader's own commands."""
        match proposal.slot:
            case ("lead",):
                assert result["ok"], result  # the id is new, and another term was handled above
                self._begin(now)
            case ("register", participant):
                for session in self._members.registered(participant, result, now):
                    self._catch_up(session, now)
            case ("announce", participant):
                self._members.announced(participant, result)
            case ("mark-lost", session):
                self._members.lost(int(session))
                if result.get("dismissed"):
                    self._dismissed(now, aborted=bool(result["aborted"]))
            case ("leave", session):
                self._members.left_at_once(int(session))
            case ("topology",) if result["ok"]:
                self._topology_changed(list(result["left"]), now)
            case ("commit", _) if result.get("left"):
                self._epochs.reconcile(now)  # departing members must learn of the commit before their sessions end
                self._members.topology_changed(list(result["left"]), now)
            case ("configure",):
                if proposal.request and result["ok"] and self._ledger.policy.triggers is not None:
                    self._requested = self._requested or "the policy has changed"  # `StartEpoch` carries the new limits
                self._handovers.replan()
            case ("resume", session):
                self._handovers.ended(int(session))
                if result["ok"] and result["former"] != result["participant"]:
                    self._handovers.moved(now)
            case ("reports", *_):
                self._epochs.reports_applied(result)
            case ("start",) if result["ok"]:
                self.schedule.begin(now)
            case ("retire",):
                self.collector.retired(result, now)
            case ("retain",) | ("savepoint", _):
                self.collector.collect_soon()
            case ("identify",):
                self._initialize_fork()
            case ("found",) if not result["ok"]:
                self._not_founded = (
                    "the store marks this cluster as a fork, but the coordinators' folders do not: "
                    f"{result['sentence']}; start its coordinators with empty folders"
                )
            case ("rollback",):
                self._rollbacks.answered("rollback", result, now)
            case _:
                pass  # seal, commit, abort, forsake: reconciliation finds the result in the ledger

    def _topology_changed(self, left: list[int], now: Instant) -> None:
        self._members.topology_changed(left, now)
        recovers = self._ledger.policy.recovery != "off"
        if left and recovers and self._ledger.lineage.recovery_epoch and self._requested is None:
            # Take an epoch soon. The last one holds agents of those who have left, so a rollback to it
            # would find no host for them.
            self._requested = "a participant has left"

    def _dismissed(self, now: Instant, *, aborted: bool) -> None:
        """Handle the loss of a participant without agents, so that one that flaps cannot starve epochs."""
        ledger = self._ledger
        if aborted and self._requested is None:
            self._requested = "in place of one that a participant without agents has aborted"
        due = self._due_at()
        asked = self._requested is not None or self._trigger_refused or bool(self._triggers)
        wanted = asked or (due is not None and now >= due)
        self._trigger_refused = False
        runs = ledger.state.incarnation_begun and not ledger.participants.lost_members()
        if wanted and runs and ledger.participants.live_count and not ledger.epochs.open():
            self._members.epoch_first(now)

    # --- messages ---------------------------------------------------------------------------------------------------

    def _message(self, connection: int, message: ToCoordinator, now: Instant) -> None:
        if not self._context.leases.is_open(connection):
            return
        if self._context.term == 0:
            self._members.refuse_not_leader(connection, self._leader)
            return
        if isinstance(message, Register):
            if self._fork is not None and self._ledger.state.origin is None:
                self._members.refuse_for_now(connection, self._not_founded)
            else:
                self._members.register(connection, message, now)
            return
        lease = self._context.leases.lease_of(connection)
        if lease is None or lease.session != message.session:
            self._on_unregistered(connection, message.session)
            return
        lease.heard(now)
        self._session_message(lease, message, now)

    def _session_message(self, lease: Lease, message: ToCoordinator, now: Instant) -> None:  # noqa: C901 - a flat match
        """Pass a registered participant's message to the part that handles it."""
        assert not isinstance(message, Register), "a registration has no session yet"
        match message:
            case Heartbeat():
                self._heartbeat(lease, message, now)
            case PeerReached():
                self.reachability.answered(lease, message)
            case UsedKinds():
                self._members.renames.answered(message)
            case RenewLease():
                self._effect_leases.renew(lease, message.asked_at, now)
            case PermitReport():
                self._allocator(now).reported(message, self._limits_time(now))
            case Activity():
                self.schedule.reported(lease.participant, message)
            case TopologyAccepted():
                self._context.leases.accepted(lease.session, message.version)
                self._handovers.accepted(lease.session)
            case EpochProgress():
                self._epochs.progress(lease, message, now)
            case LocalReport():
                self._epochs.report(lease, message, now)
            case EpochFailed():
                self._epochs.failed(lease, message, now)
            case EpochRequested():
                self._requested = f"requested: {lease.participant}: {message.reason}"
                self._requested_for = message.waiter
                self._caller_waits |= message.waiter == "caller"
                self._reader_waits |= message.waiter == "reader"
            case FullPrepared():
                self.rewrites.confirmed(message)
            case Restored():
                self._rollbacks.restoring.restored(lease, message)
            case RestoreFailed():
                self._rollbacks.restoring.failed(lease, message)
            case Leave():
                self._members.leave(lease)
            case Suspend():
                self._handovers.suspend(lease, message)
            case Release():
                self._handovers.release(lease, message, now)
            case ResumeReady():
                self._handovers.ready(lease, message, now)
            case StandInFailed():
                self._recovery_workers.failed(lease, message, now)
            case RuleAnswered():
                self._rules.answered(message, now)
            case StreamBroken():
                self._members.broken(message, now)
            case _:
                assert_never(message)

    def _heartbeat(self, lease: Lease, message: Heartbeat, now: Instant) -> None:
        self.collector.bases[lease.session] = message.base
        lease.backlogs = message.backlogs or ()
        self._members.wrote(lease.participant, message.written)
        lease.reported(message.alerts, now)
        self.fitness.reported(lease.session, message.alerts, now)
        self.reachability.reported(lease.session, message.alerts, now)
        if message.load:
            self.balancer.reported(lease, message.load, now)
        if MISSING_AGENT in message.alerts.totals:
            self._handovers.missing(message.alerts, now)
        self._epochs.heartbeat(lease.session, message.open_epochs)

    def _on_unregistered(self, connection: int, session: int) -> None:
        """A message names a session that was not registered on its connection."""
        record = self._ledger.participants.by_session(session)
        if self._active and (record is None or not record.live):
            self._members.fence_unregistered(connection, session)
        else:
            # The session may be healthy: the message came on its old connection, or this leader is new. Fencing
            # would stop a process that only has to register again.
            self._context.close(connection, "register first")

    def _allocator(self, now: Instant) -> Allocator:
        if self.limits is None:
            from coordinator.leader.limits.allocator import Allocator

            self.limits = Allocator(self._context, self._limits_time(now), remote=self._remote_workers)
        return self.limits

    def _limits_time(self, now: Instant) -> int:
        """Return the current instant on the clock that limits follow."""
        return now if self.limits_clock is None else self.limits_clock()

    # --- requests ---------------------------------------------------------------------------------------------------

    def _triggered(self, event: EpochTriggered, now: Instant) -> None:
        code, text = ("not-leader", "this coordinator does not lead") if not self._active else self._start_blocker(now)
        self._trigger_refused = code == "not-ready"
        if event.patience_ns and (code in {"", "epoch-open", "too-soon"} or (code == "not-ready" and self._settles())):
            self._queue(event, Instant(now + event.patience_ns))
        elif code:
            self._context.refuse(event.request, code, text)
        elif event.purpose == "full":
            self._queue(event, Instant(now + self._context.leases.lease_ns))  # the members must confirm it
        else:
            self._start(event.reason or "manual", event.purpose, now, event)

    def _damage_found(self, event: DamageFound) -> None:
        if self._active:
            self._context.answer(event.request, ok=True, checking=self.rewrites.damage_found(event.packs))
        else:
            self._context.refuse(event.request, "not-leader", "this coordinator does not lead")

    def _job_ended(self, event: JobEnded, now: Instant) -> None:
        self.collector.job_ended(event, now)
        if isinstance(event.outcome, Failed) and self._active:
            self.rewrites.collector_failed(event.outcome.damaged)

    def _settles(self) -> bool:
        """Whether all participants are connected, so that a join, leave or rollback will finish unaided."""
        ledger = self._ledger
        rollback = ledger.state.rollback
        return (
            (ledger.state.incarnation_begun or (rollback is not None and rollback.running))
            and not ledger.participants.lost_members()
            and all(lease.connection is not None for lease in self._context.leases.all())
        )

    def _process_triggers(self, now: Instant) -> None:
        waiting = self._triggers
        self._triggers = []
        for trigger, until in waiting:
            code, text = self._start_blocker(now)
            if not code and trigger.purpose == "full":
                code, text = self.rewrites.prepare()
            elif not code and self._awaits_full_epoch(now):
                code, text = "epoch-open", "a full epoch is being started"
            if not code:
                again = replace(trigger, patience_ns=max(0, until - now))
                self._start(trigger.reason or "manual", trigger.purpose, now, again)
            elif now >= until or code == "no-members":
                self._context.refuse(trigger.request, code, text)
            else:
                self._queue(trigger, until)

    def _queue(self, trigger: EpochTriggered, until: Instant) -> None:
        self._triggers.append((trigger, until))
        self._reader_waits |= trigger.purpose == "reader"

    def _abort_requested(self, event: AbortRequested, now: Instant) -> None:
        record = self._ledger.epochs.get(event.epoch)
        if not self._active:
            self._context.refuse(event.request, "not-leader", "this coordinator does not lead")
        elif record is None:
            self._context.refuse(event.request, "unknown", f"there is no epoch {event.epoch}")
        elif record.state == SEALED and self._epochs.abandon(
            record, event.reason or "an operator asked for it", now, event.request
        ):
            pass  # answered when the store has agreed
        elif record.state != STARTED:
            code = "sealed" if record.abort is None else "ended"
            self._context.refuse(event.request, code, f"epoch {event.epoch} is {record.state}")
        elif not self._epochs.abort(
            record,
            participant="",
            phase="operator",
            cause=event.reason or "an operator asked for it",
            now=now,
            request=event.request,
        ):
            self._context.refuse(event.request, "busy", f"epoch {event.epoch} is being aborted already")

    def _policy_changed(self, event: PolicyChanged) -> None:
        if not self._active:
            self._context.refuse(event.request, "not-leader", "this coordinator does not lead")
        elif self._context.proposals.busy("configure"):
            self._context.refuse(event.request, "busy", "another policy change is in progress; try again")
        else:
            self._context.propose(
                ("configure",),
                ConfigureCommand(policy=event.policy),
                request=event.request,
            )

    def _name_requested(self, event: PinRequested | UnpinRequested) -> None:
        if not self._active:
            self._context.refuse(event.request, "not-leader", "this coordinator does not lead")
        elif self._context.proposals.busy("savepoint", event.name):
            self._context.refuse(event.request, "busy", f"savepoint {event.name} is being changed already")
        else:
            command: PinCommand | UnpinCommand
            if isinstance(event, PinRequested):
                command = PinCommand(epoch=event.epoch, name=event.name)
            else:
                command = UnpinCommand(name=event.name)
            self._context.propose(("savepoint", event.name), command, request=event.request)

    def _command_requested(self, event: CommandRequested) -> None:
        if not self._active:
            self._context.refuse(event.request, "not-leader", "this coordinator does not lead")
        elif self._context.proposals.full:
            self._context.refuse(event.request, "busy", "too many changes are in progress; try again")
        else:
            if isinstance(event.command, CordonCommand):
                self._handovers.drain_requested(event.command.participant)
            self._context.propose(("request", event.request), event.command, request=event.request)

    def _forget_requested(self, event: ForgetRequested) -> None:
        name = event.participant
        if not self._active:
            self._context.refuse(event.request, "not-leader", "this coordinator does not lead")
        elif name not in self._ledger.state.participants:
            self._context.refuse(event.request, "no-participant", f"there is no participant {name[:80]!a}")
        elif self._context.proposals.busy("forget", name):
            self._context.refuse(event.request, "busy", f"{name} is being forgotten already")
        else:
            self._context.propose(("forget", name), ForgetCommand(participant=name), request=event.request)

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def _reconcile(self, now: Instant) -> None:
        """Let each component take its next actions, then start an epoch if one is due."""
        if not self._context.proposals.busy("identify") and self._ledger.state.policy is not None:
            # Registration needs both: ids are derived from the identity, and the policy sets a participant's
            # durability and whether it records history.
            for session in self._members.take_waiting(now):
                self._catch_up(session, now)
        self._members.expire_leases(now)
        self._members.run_probes(now)
        self._abort_epochs_before_a_drain(now)
        self._effect_leases.reconcile()
        self._rules.reconcile(now)  # before commits are announced, so that a new rule holds back their outputs
        self._members.broadcast_gaps()
        self._members.broadcast_tasks()
        self._members.broadcast_catalogs()
        self._epochs.reconcile(now)
        self._recovery_workers.reconcile(now)
        self._rollbacks.reconcile(now)
        self.collector.reconcile(now)
        if not self._handovers.is_placing:  # one announcement covers a whole batch of placements
            self._members.reconcile_topology(now)
        self._handovers.reconcile(now)  # after the members have been sent the topology
        if self._requested is None and self._handovers.wants_epoch(now):
            self._requested = "agents have moved"
        if self.limits is not None:
            self.limits.reconcile(self._limits_time(now), is_sure=self._effect_leases.is_leadership_certain(now))
        self.rewrites.reconcile(now)
        self._process_triggers(now)
        if self._awaits_full_epoch(now):
            may_start = self._members.ready and not self._start_blocker(now)[0]
            if may_start and not self.rewrites.prepare()[0]:
                self._start(SCHEDULED, "full", now)
            return
        leaving = self._leaving
        due = self._due_at()
        asked = self._requested is not None or bool(leaving)
        wanted = asked or (due is not None and now >= due)
        if wanted and self._members.ready and not self._start_blocker(now)[0]:
            self._start(leaving or self._requested or self.schedule.reason, "" if leaving else self._requested_for, now)

    def _awaits_full_epoch(self, now: Instant) -> bool:
        """Whether the next epoch is to be full. A handover has little time, so the schedule waits for it."""
        if any(trigger.purpose == "full" for trigger, _ in self._triggers):
            return True
        due = self.rewrites.due_at(now)
        return due is not None and now >= due and not self._leaving

    def _abort_epochs_before_a_drain(self, now: Instant) -> None:
        """An epoch that waits for a broken channel would hold back the topology which tells both ends of the drain."""
        for drained in self.reachability.take_unannounced_drains():
            for record in self._ledger.epochs.open():
                if record.state == STARTED and not self._context.proposals.full:
                    cause = f"{drained} is being drained, and one of its channels does not work"
                    self._epochs.abort(record, participant=drained, phase="operator", cause=cause, now=now)

    @property
    def _leaving(self) -> str:
        topology = self._ledger.state.topology
        if self._leaving_cache[0] is not topology:
            self._leaving_cache = topology, topology.leaving
        return self._leaving_cache[1]

    def _earliest_start(self) -> Instant:
        """When the pause after the last epoch ends. Handovers, callers and readers skip it, unless epochs fail."""
        last_ended = self._epochs.last_ended
        policy = self._ledger.policy
        failures = self._ledger.state.failures
        if self._leaving and last_ended is not None:
            return Instant(last_ended + min(failures, 10) * _RETRY_PAUSE_NS)
        after_pause = earliest_start(policy, last_ended=last_ended)
        if not (self._caller_waits or self._reader_waits) or failures or self.collector.is_backlogged:
            return after_pause
        for_caller = earliest_for_caller(policy, last_started=self.schedule.last_started, last_ended=last_ended)
        if self._caller_waits:
            return for_caller
        for_reader = earliest_for_reader(policy, for_caller=for_caller, booked_until=self._readers_booked_until)
        return min(after_pause, for_reader)

    def _catch_up(self, session: int, now: Instant) -> None:
        """Send a newly registered session every command that is pending for it."""
        if self.limits is not None:
            self.limits.registered(session)
        self._rollbacks.restoring.catch_up(session, now)
        self.rewrites.catch_up(session)
        self._epochs.catch_up(session, now)
        self._handovers.catch_up(session)
        self._recovery_workers.catch_up(session)

    def _due_at(self) -> Instant | None:
        """When the policy wants the next epoch."""
        return self.schedule.due_at(self._epochs.last_ended)

    def _start_blocker(self, now: Instant) -> tuple[str, str]:
        """Return the code and message of whatever prevents an epoch from starting, or empty strings."""
        ledger = self._ledger
        open_epochs = ledger.epochs.open()
        if len(open_epochs) >= ledger.epochs.open_max or any(record.full for record in open_epochs):
            return "epoch-open", f"epoch {open_epochs[0].epoch} is open"
        if self._context.proposals.busy("start"):
            return "epoch-open", "an epoch is being started"
        if not ledger.state.topology.members and not ledger.participants.topology_is_stale:
            return "no-members", "no participant is a member"
        not_ready = self._members.not_ready()
        if not_ready:
            return "not-ready", not_ready
        if self._handovers.waits:
            return "not-ready", "a change of topology waits: suspended agents are resumed"
        earliest = self._earliest_start()
        if now < earliest:
            return "too-soon", f"the minimum pause after the last epoch lasts another {(earliest - now) / 1e9:.2f} s"
        return "", ""

    def _start(self, reason: str, purpose: Purpose, now: Instant, trigger: EpochTriggered | None = None) -> None:
        if self._reader_waits:
            policy = self._ledger.policy
            self._readers_booked_until = book_for_reader(policy, booked_until=self._readers_booked_until, now=now)
        self._requested = None
        self._requested_for = ""
        self._caller_waits = self._reader_waits = False
        self._handovers.epoch_starts()
        self._context.propose(
            ("start",),
            StartCommand(
                topology=self._ledger.state.topology.version,
                reason=sentence(reason),
                purpose=purpose,
                deadline_ns=self._ledger.policy.deadline_ns,
            ),
            request="" if trigger is None else trigger.request,
            again=trigger,
        )

    # --- time -------------------------------------------------------------------------------------------------------

    def _arm_timer(self, now: Instant) -> None:
        # Skip what is due already: it waits for an event, and a timer for it would fire again and again.
        nearest: Instant | None = None
        for instant in self._instants(now):
            if instant > now and (nearest is None or instant < nearest):
                nearest = instant
        if nearest is not None and (self._timer is None or nearest < self._timer or self._timer <= now):
            self._timer = nearest
            self._context.out.append(SetTimer(at=nearest))

    def _instants(self, now: Instant) -> Iterator[Instant]:
        retry = self._context.proposals.next_retry()
        if retry is not None:
            yield retry
        if not self._active:
            return
        yield from self._members.next_instant(now)
        yield from self._epochs.next_instant()
        yield from self._rollbacks.next_instant()
        yield from self.collector.next_instant()
        due = self._due_at()
        if due is not None:
            yield due
        if (full_due := self.rewrites.due_at(now)) is not None:
            yield max(full_due, self._earliest_start())
        yield from self._handovers.next_instant()
        yield from self._recovery_workers.next_instant()
        yield from self._rules.next_instant()
        if self.limits is not None and self.limits_clock is None:
            yield Instant(self.limits.due)
        yield from (until for _, until in self._triggers)
        if self._requested is not None or self._leaving or self._triggers:
            yield self._earliest_start()
