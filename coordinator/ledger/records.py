"""The ledger's state, as plain mutable records. Only code in `coordinator.ledger` modifies them.

Field names are part of the stored format. A replica that was loaded from a snapshot may order its dictionaries
differently, so iterate over them sorted.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Iterable
from typing import Final

import msgspec

from coordinator.ledger.commands import Loss, Purpose, WaitingNote
from coordinator.policy import PolicySettings
from coordinator.retention import DEFAULT, KEEP_ALL, Retention
from protocol.control.catalogs import Catalog
from protocol.control.gaps import NO_GAPS, Gaps
from protocol.control.messages import PackDamage
from protocol.control.permits import LimitDefinition, Quota, StoredUsage
from protocol.control.rules import VerdictState
from protocol.control.tasks import TaskControl
from protocol.epochs.suspension import SuspendedPart
from protocol.members import Member, StreamEnd
from protocol.restore.ancestry import LeftOut
from protocol.shards import NO_SHARDS, Shards, Stay
from protocol.tokens import Grant

LEDGER_FORMAT: Final = 17
"""The dump format that this build writes. Raise it for each new field, so older builds cannot silently drop that,
unless a new `protocol.data_format.DATA_FORMAT` keeps them out."""
FORMATS: Final = (1, 2, 3, 4, 5, *range(10, LEDGER_FORMAT + 1))
"""Formats that this build reads. An earlier one only lacks some fields."""

# States of a session. `LIVE` ones hold their participant's id and agents against others.
JOINING: Final = "joining"
MEMBER: Final = "member"
LEAVING: Final = "leaving"
LOST: Final = "lost"
LEFT: Final = "left"
LIVE: Final = (JOINING, MEMBER, LEAVING)

# States of an epoch. The first two are open.
STARTED: Final = "started"
SEALED: Final = "sealed"
COMMITTED: Final = "committed"
ABORTED: Final = "aborted"
OPEN: Final = (STARTED, SEALED)

# States of a rollback. The first two are running.
FENCING: Final = "fencing"
RESTORING: Final = "restoring"
DONE: Final = "done"
FAILED: Final = "failed"
SUPERSEDED: Final = "superseded"
RUNNING: Final = (FENCING, RESTORING)


class ParticipantRecord(msgspec.Struct, kw_only=True):
    """A participant and its newest session."""

    id: str
    session: int
    boot_id: str
    """Identifies the session's process. Empty if `cleancut recover` has rebuilt this record from a manifest."""
    state: str
    """`JOINING`, `MEMBER`, `LEAVING`, `LOST` or `LEFT`."""
    address: str = ""
    agents: tuple[str, ...] = ()
    """Agents that it hosts: those that it declared and nobody else has adopted, and those that it adopted."""
    declared: tuple[str, ...] = ()
    """Agents that its program names when it registers."""
    adopted: tuple[str, ...] = ()
    kinds: tuple[str, ...] = ()
    """Kinds of agents that it can take from others."""
    agent_versions: dict[str, int] = {}
    targets: tuple[str, ...] | None = None
    build: str = ""
    registered_at: int = 0
    """Wall clock, ns."""
    ended_at: int = 0
    """Wall clock, ns, of `LOST` or `LEFT`; 0 while live."""
    cause: str = ""
    """Why it was lost."""
    fresh: int = 0
    """The seed from which the ids of its agents' first messages are derived (`protocol.members.Member.fresh`)."""
    fresh_of: dict[str, int] = {}
    """Per-agent overrides of `fresh`."""
    ended: int | None = None
    """The newest epoch when a host that had adopted one of its declared agents left gracefully. None if that has not
    happened in this incarnation."""
    before: str = ""
    """Why the previous session was lost."""
    lost_as_member: bool = False
    """A session was lost while running agents. Later sessions derive the same ids, and may repeat its steps."""
    line: int = 0
    """The first session of its lineage, in which its streams started (`protocol.channels.resumption`); 0: this one."""
    streams: tuple[StreamEnd, ...] = ()
    """Where its streams stood when this session took over."""
    resumed_from: int = 0
    """Session whose turn log this one continues from; 0: none."""
    base: int = 0
    """The oldest epoch that it builds on, as last reported. A new leader needs this if the participant is lost."""
    damaged: bool = False
    """Its turn log has lost something. No session continues from it."""
    needs: str = ""
    """Why the last code that tried its turn log was incompatible. Only an operator can discard such a log."""
    hands_over: bool = False
    """It leaves, or has left, and its agents are kept (`coordinator.ledger.handovers`)."""
    holds_messages: bool = False
    need_ledger: tuple[str, ...] | None = None
    """Its agents that depend on its effect ledger; None means all (`protocol.control.messages.Suspend`)."""
    resumed: str = ""
    """The ticket of the last handover in which it received agents (`protocol.members.Member.resumed`)."""
    forgotten: bool = False
    """An operator has hidden it. The record stays, so that its agents get new ids if it ever returns."""
    hosts: tuple[str, ...] = ()
    """The kinds whose agents it creates on demand."""
    shards: Shards = NO_SHARDS
    releasing: Shards = NO_SHARDS
    """The shards that it is handing over while it stays a member."""
    drained: bool = False
    """An epoch has drained the channels to the `releasing` shards."""
    bound: Shards = NO_SHARDS
    """Shards that wait for it to return before they move elsewhere (`SuspendedPart.bound`)."""
    shared_log: bool = False
    """Its log is in a database, where other hosts can read it."""
    stands_in: str = ""
    """If this session is a recovery worker: the host that runs it."""
    catalog: int = 0
    """Its key in `LedgerState.catalogs`; 0 if it has none."""
    last_epoch: int = 0
    """The epoch that completed its graceful shutdown. A rollback to an earlier one resets this to 0."""
    cordoned: bool | msgspec.UnsetType = msgspec.UNSET
    """An operator wants it to have no shards (``cleancut participants drain``)."""
    reserved: Shards | msgspec.UnsetType = msgspec.UNSET
    """The shards that a rebalancing moves to it."""
    relays_input: bool | msgspec.UnsetType = msgspec.UNSET
    """It has an input log and no agents. After a crash, no other participant resends that input."""
    strict: bool | msgspec.UnsetType = msgspec.UNSET
    """Unused. Stored records have it, and unknown fields are refused."""
    stored_loss: Loss | msgspec.UnsetType = msgspec.UNSET

    @property
    def loss(self) -> Loss:
        """How it was lost, where code needs to know."""
        return self.stored_loss or _loss_of_old_record(self.cause)

    @property
    def has_handed_over(self) -> bool:
        """Whether it completed a handover. One that was dismissed while waiting has a `cause` instead."""
        return self.state == LEFT and self.hands_over and not self.cause

    @property
    def may_have_shared_log(self) -> bool:
        """Its log is in a database, or only a manifest knows the session, which does not say where the log is."""
        return self.shared_log or not self.boot_id

    @property
    def log_waits(self) -> bool:
        """The session has ended, and its log may have acknowledged input that nobody else has."""
        undone = self.state == LEFT and (bool(self.cause) or (self.hands_over and not self.last_epoch))
        return (self.state == LOST or undone) and not self.forgotten

    def holds(self, agent: str) -> bool:
        """Whether an agent is placed here, by its name or by its shard."""
        return agent in self.shards or agent in self.agents

    def cancel_release(self) -> None:
        """Cancel any release of shards."""
        self.releasing = NO_SHARDS
        self.drained = False

    @property
    def agentless(self) -> bool:
        """Its program declares no agent, and it has taken neither agents nor messages of another."""
        return not self.declared and not self.agents and not self.resumed and not self.hosts

    @property
    def live(self) -> bool:
        """The session holds its id and agents."""
        return self.state in LIVE

    def id_seed_of(self, agent: str) -> int:
        """Return the seed from which the ids of this agent's first messages are derived."""
        return self.fresh_of.get(agent, self.fresh)

    def set_id_seed(self, agents: Iterable[str], number: int) -> None:
        """Derive the ids of these agents' first messages from this number."""
        fresh_of = {**self.fresh_of, **dict.fromkeys(agents, number)}
        self.fresh_of = {agent: seed for agent, seed in sorted(fresh_of.items()) if seed != self.fresh}

    def begin_as_new(self, number: int) -> None:
        """Derive the ids of the first messages from this number, for all agents that its program declares."""
        others = {agent: self.id_seed_of(agent) for agent in self.adopted if agent not in self.declared}
        self.fresh = number
        self.fresh_of = {agent: seed for agent, seed in others.items() if seed != number}

    def member(self) -> Member:
        """Return its entry for a topology."""
        return Member(
            id=self.id,
            session=self.session,
            address=self.address,
            agents=self.agents,
            targets=self.targets,
            fresh=self.fresh,
            fresh_of=tuple((agent, self.fresh_of[agent]) for agent in self.agents if agent in self.fresh_of),
            line=self.line,
            streams=self.streams,
            leaving=self.hands_over,
            resumed=self.resumed,
            hosts=self.hosts,
            shards=self.shards,
            releasing=self.releasing,
            drained=self.drained,
            cordoned=self.cordoned,
            reserved=self.reserved,
        )


class AnnouncedRecord(msgspec.Struct, kw_only=True):
    """Agents of a participant that has not registered yet."""

    boot_id: str
    number: int
    """Number of announcements begun up to this one: the oldest is forgotten first."""
    agents: tuple[str, ...] = ()


class TopologyRecord(msgspec.Struct, kw_only=True):
    """The current topology."""

    version: int = 0
    """0: there has been none."""
    members: tuple[Member, ...] = ()
    """Sorted by id."""

    @property
    def leaving(self) -> str:
        """Describe a member that needs an epoch for a handover, or return ""."""
        member = next((member for member in self.members if member.leaving or member.releasing), None)
        if member is None:
            return ""
        return f"{member.id} {'leaves' if member.leaving else 'hands shards over'}"

    dismissed: tuple[str, ...] = ()
    """Members without agents that are gone. The next topology needs no rollback for them."""


FULL_PREFIX: Final = "full epoch: "
"""Starts the reason of a full epoch."""


def _loss_of_old_record(cause: str) -> Loss:
    """Below data format 8, the ledger stored how a participant was lost only in its cause."""
    if cause.startswith("silent"):
        return "silent"
    return "cut-off" if cause == "was drained, and could not reach its peers to hand its agents over" else ""


def _purpose_of_old_record(reason: str) -> Purpose:
    """Below data format 8, the ledger stored an epoch's purpose only in its reason."""
    if reason.startswith("full epoch: "):
        return "full"
    return "reader" if reason.endswith(("somebody searches agents", "somebody adds up a quantity")) else ""


class MemberRecord(msgspec.Struct, kw_only=True):
    """A member's part in one epoch."""

    session: int
    snapshot: str = ""
    """Digest of the local-snapshot object; "" until the report is in."""
    state_bytes: int = 0
    new_bytes: int = 0
    in_flight: int = 0
    timings: dict[str, int] = {}
    waited_ns: int = 0
    """From the start of the epoch to the report."""
    slow_sources: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """See `Report.slow_sources`."""
    reported_at: int = 0
    """Wall clock, ns."""
    term: int = 0
    """The term in which the report was recorded."""


class AbortRecord(msgspec.Struct, frozen=True, kw_only=True):
    """Why an epoch was aborted."""

    participant: str
    phase: str
    cause: str
    waiting: tuple[WaitingNote, ...] = ()
    waiting_count: int = 0


class EpochRecord(msgspec.Struct, kw_only=True):
    """One epoch, open or ended."""

    epoch: int
    state: str = STARTED
    reason: str = ""
    purpose: Purpose | msgspec.UnsetType = msgspec.UNSET
    """Always set, once the record is built."""
    started_at: int
    """Wall clock of the leader that started it, ns; part of the manifest."""
    deadline_ns: int
    terms: tuple[int, ...]
    """The terms of the leaders that worked on it, in order."""
    incarnation: int
    topology: int
    members: dict[str, MemberRecord] = {}
    """Fixed at the start (invariant I7). Emptied for old epochs of large clusters (`trimmed`)."""
    members_count: int = 0
    reported_count: int = 0
    trimmed: bool = False
    elapsed_ns: int = 0
    """Monotonic time known to have passed since the start. A new leader continues from it."""
    previous: str = ""
    """From `SEALED` on: manifest of the epoch sealed before."""
    manifest: str = ""
    """From `SEALED` on: the manifest's digest. Reset to "" if the epoch is abandoned."""
    sealed_at: int = 0
    ended_at: int = 0
    took_ns: int = 0
    """Start to end, never negative."""
    state_bytes: int = 0
    new_bytes: int = 0
    in_flight: int = 0
    phases: dict[str, int] = {}
    """The leader's own phases -> ns: ``collect``, ``assemble``, ``seal``, ``manifest``."""
    abort: AbortRecord | None = None
    suspends: bool = False
    """Agents were suspended with it."""
    resumed_after: int = 0
    """The newest epoch when some of them were last resumed."""
    retired: bool = False
    """It was committed, but retention has released it for deletion (`coordinator.ledger.retirement`)."""

    def __post_init__(self) -> None:
        if self.purpose is msgspec.UNSET:
            self.purpose = _purpose_of_old_record(self.reason)

    @property
    def duration_ns(self) -> int:
        """Start to end, as people are told. No leader's clock measures an election, so then the wall clocks count."""
        return max(self.took_ns, self.ended_at - self.started_at) if len(self.terms) > 1 else self.took_ns

    @property
    def kept(self) -> bool:
        """Whether the epoch can still be restored."""
        return self.state == COMMITTED and not self.retired

    @property
    def full(self) -> bool:
        """Whether its members refer to no older object."""
        return self.purpose == "full"

    @property
    def fate(self) -> str:
        """Its state, for a sentence that says why it cannot be used."""
        return "removed by retention" if self.retired else self.state

    @property
    def open(self) -> bool:
        """Neither committed nor aborted."""
        return self.state in OPEN

    @property
    def complete(self) -> bool:
        """All reports are in."""
        return self.reported_count == self.members_count


class RestoreRecord(msgspec.Struct, kw_only=True):
    """A member's part in one rollback."""

    session: int
    state: str = ""
    """Digest of what it restored; "" until it has reported that."""
    took_ns: int = 0

    @property
    def restored(self) -> bool:
        """Whether the participant has restored its part of the epoch."""
        return bool(self.state)


class RollbackRecord(msgspec.Struct, kw_only=True):
    """One rollback, and with it the beginning of one incarnation."""

    incarnation: int
    epoch: int
    """Epoch that it goes to; 0: the start."""
    manifest: str
    """The digest of the epoch's manifest, or "" for the initial state."""
    cause: str
    automatic: bool
    state: str = FENCING
    terms: tuple[int, ...]
    """The terms of the leaders that worked on it, in order."""
    topology: int
    fences: dict[str, bool] = {}
    """Store or sink -> it has acknowledged the incarnation."""
    members: dict[str, RestoreRecord] = {}
    """Emptied when a later rollback begins."""
    members_count: int = 0
    restored_count: int = 0
    renames: tuple[tuple[str, str], ...] = ()
    """(agent of the epoch, its name from now on)."""
    dropped: tuple[str, ...] = ()
    """Agents of the epoch that were given up on purpose."""
    elapsed_ns: int = 0
    """Time from the start of the epoch to `started_at`, by wall clocks. It is used if no coordinator has measured that
    time (`coordinator.leader.ages`)."""
    waited_ns: int = 0
    """Time from when the leader saw that a rollback is needed to its beginning."""
    fenced_ns: int = 0
    took_ns: int = 0
    """Monotonic, from the beginning to the end."""
    started_at: int = 0
    """Wall clock, ns."""
    ended_at: int = 0
    participant: str = ""
    """Participant that could not restore its part."""
    session: int = 0
    why: str = ""
    """Kind of the failure; see `protocol.control.messages.RestoreFailed`."""
    failure: str = ""
    """The error message."""
    damage: PackDamage | None = None
    """Always None below data format 8. Then the next older epoch is tried, and reports the damage again."""
    in_place_of: int | msgspec.UnsetType = msgspec.UNSET
    """See `RollbackCommand.in_place_of`."""

    @property
    def running(self) -> bool:
        """Neither done nor given up."""
        return self.state in RUNNING


class OriginRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What this cluster is a fork of."""

    cluster: str
    epoch: int
    manifest: str
    """The digest of the original's manifest. This cluster's own is in the epoch's record."""
    dry_run: bool
    """Effects are not done and sinks are not written to; see `protocol.restore.forks`."""


class SavepointRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The epoch that a savepoint name refers to."""

    epoch: int
    """Committed; its record stays (`coordinator.ledger.savepoints`)."""
    pinned_at: int
    """Wall clock, ns."""


class VerdictSpan(msgspec.Struct, frozen=True, kw_only=True):
    """Epochs in a row on which a rule has the same verdict."""

    state: VerdictState
    first: int
    last: int
    since: int
    until: int
    """Wall clock of the first verdict and of the last, ns."""
    says: str
    """The rule's message for the last epoch."""


class RuleRecord(msgspec.Struct, kw_only=True):
    """One of the users' rules (`coordinator.ledger.rules`)."""

    holds: bool = False
    """Outputs wait for its verdicts."""
    hosts: tuple[str, ...] = ()
    judged: int = 0
    """Epochs up to this one wait for no verdict."""
    held: int = 0
    """The last epoch that satisfied the rule."""
    let_go: int = 0
    """An operator has overruled it up to this epoch."""
    spans: tuple[VerdictSpan, ...] = ()
    """Oldest first."""


class ClientRecord(msgspec.Struct, kw_only=True):
    """The record by which a client's repeated commands are deduplicated."""

    floor: int = 0
    """Numbers up to here are answered or forgotten."""
    results: dict[int, str] = {}
    """Number -> result, above the floor."""


class KeyRecord(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The access tokens of one name. Times are wall clock milliseconds."""

    grant: Grant | None = None
    """The newest token's grant. None if the name was revoked without having been registered."""
    by: str = ""
    ends: int = 0
    """The latest expiry of its valid tokens."""
    void_through: int = 0
    """Tokens issued up to this time are revoked."""
    revoked_at: int = 0
    remembered: int = 0
    """The latest expiry of any of its tokens, even revoked ones. The record must be kept until then."""

    @property
    def is_revoked(self) -> bool:
        """Whether all of its tokens are revoked."""
        return self.grant is None or self.grant.issued <= self.void_through

    def is_good(self, now: int) -> bool:
        """Whether any of its tokens is valid."""
        return not self.is_revoked and now < self.ends


class Leap(msgspec.Struct, kw_only=True):
    """The numbers that `cleancut recover` skipped when it continued an incarnation from a possibly stale ledger."""

    incarnation: int
    """The incarnation of the next rollback. The lost ledger may have used earlier ones."""
    sessions: tuple[int, int]
    """The inclusive range of sessions that only the lost ledger may have assigned."""
    missed: str = ""
    """A participant that has proved the ledger stale. If set, no turn log is used, and the cluster rolls back."""


class LimitRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A limit on steps, and what operators have changed in it."""

    definition: LimitDefinition
    override: Quota = Quota()
    paused: bool = False
    session: int = 0
    """The cluster's newest session when it was defined, which orders the records by age."""
    tenant_overrides: dict[str, Quota] = {}
    """Operators' changes for single values of the ``per`` label."""
    resumes: int = 0
    """How often it was resumed. Each time ends a ``Retry-After``."""

    @property
    def quota(self) -> Quota:
        """The figures in force."""
        return self.definition.quota.overridden_by(self.override)

    def quota_of(self, tenant: str) -> Quota:
        """Return the figures in force for one value of the ``per`` label."""
        quota = self.quota.overridden_by(self.definition.overrides.get(tenant, Quota()))
        return quota.overridden_by(self.tenant_overrides.get(tenant, Quota()))


class LedgerState(msgspec.Struct, kw_only=True):
    """The complete replicated state. Each log entry takes it from one consistent value to the next."""

    format: int = LEDGER_FORMAT
    cluster: str
    term: int = 0
    """The term of the newest `LeadCommand`."""
    leader: str = ""
    incarnation: int = 1
    """The cluster's generation. Each rollback increases it."""
    base: int = 0
    """Epoch that this incarnation began from; 0: the start."""
    identity: str = ""
    """The seed of message and step ids. Empty in a cluster that predates identities, which uses its name instead."""
    origin: OriginRecord | None = None
    """None: this cluster is no fork."""
    session: int = 0
    """Newest session given out."""
    membership: int = 0
    """A version that increases with every change of liveness or placement."""
    adoptions: dict[str, str] = {}
    """Agent -> live participant that hosts it from the next rollback on."""
    rollbacks: dict[int, RollbackRecord] = {}
    """By the incarnation that they began."""
    stays: dict[str, dict[str, int]] = {}
    """Earlier hosts of agents that have moved (`protocol.restore.former_hosts`)."""
    stopped: str = ""
    """Why there are no automatic rollbacks any more; "" while there are."""
    stopped_at: int = 0
    """When they were last stopped, by the wall clock. For display only."""
    policy: PolicySettings | None = None
    """None: nobody configured one yet."""
    failures: int = 0
    """Epochs aborted in a row for a reason that counts (`coordinator.policy`)."""
    participants: dict[str, ParticipantRecord] = {}
    announced: dict[str, AnnouncedRecord] = {}
    announcements: int = 0
    """How many agent list announcements have been started."""
    topology: TopologyRecord = msgspec.field(default_factory=TopologyRecord)
    epoch: int = 0
    """The newest epoch started. Numbers are never reused (invariant I10)."""
    ended_through: int = 0
    """Every epoch up to this number has ended."""
    committed: int = 0
    """Newest committed epoch."""
    committed_count: int = 0
    aborted_count: int = 0
    sealed_manifest: str = ""
    """Manifest of the newest sealed epoch: the head of the chain."""
    epochs: dict[int, EpochRecord] = {}
    """Open ones and the history."""
    savepoints: dict[str, SavepointRecord] = {}
    """By name."""
    suspended: tuple[SuspendedPart, ...] = ()
    """Agents whose hosts have shut down gracefully, oldest first."""
    moved: dict[str, int] = {}
    """Agent -> newest epoch when it was last resumed by another participant than the one that had left it."""
    retention: Retention | None = None
    """None: nobody has set rules, and nothing was collected."""
    collected_through: int = 0
    """The newest epoch at the last collection."""
    horizon: int = 0
    """An ancestor of all retained epochs. Participants may drop inputs and steps from before it."""
    sharded: tuple[str, ...] = ()
    """Kinds that have ever had shards."""
    renewed: Shards = NO_SHARDS
    """Shards that were assigned again without their agents (`protocol.control.messages.TopologyChanged`)."""
    shard_stays: tuple[Stay, ...] = ()
    """The former hosts of shards, oldest first."""
    skipped: tuple[tuple[int, int], ...] = ()
    """Inclusive ranges of epoch numbers that a disaster recovery skipped (`coordinator.ledger.recovery`)."""
    keys: dict[str, KeyRecord] = {}
    """By name."""
    key_changes: int = 0
    """How often `keys` has changed."""
    rules: dict[str, RuleRecord] = {}
    """Users' rules, by name."""
    limits: dict[str, LimitRecord] = {}
    """Limits on steps, by name."""
    limit_usage: dict[str, dict[str, StoredUsage]] = {}
    """The usage of long periods, by limit and by the value of its ``per`` label."""
    catalogs: dict[int, Catalog] = {}
    """Message catalogs by number, ascending (`coordinator.ledger.catalogs`)."""
    tasks: dict[str, TaskControl] = {}
    """Paused and cancelled tasks, by token (`coordinator.ledger.tasks`)."""
    gaps: Gaps = NO_GAPS
    """Periods in which steps may have run that no effect ledger records."""
    leap: Leap | None = None
    """Set from a disaster recovery until the next rollback."""
    replies_unknown_before: int = 0
    """A rollback to an earlier epoch than this may undo answers that only a lost leader knew of."""
    left_out: tuple[LeftOut, ...] = ()
    """Inputs that restores have skipped, oldest first."""
    expired_cancellations: dict[str, TaskControl] | msgspec.UnsetType = msgspec.UNSET
    """Former entries of `tasks`, whose work a kept epoch may still have."""
    cancellations_lost_before: int | msgspec.UnsetType = msgspec.UNSET
    """A restore of an earlier epoch than this may run a task whose cancellation is forgotten."""
    last_full_at: int | msgspec.UnsetType = msgspec.UNSET
    """`EpochRecord.started_at` of the last full epoch that committed while the policy scheduled them."""
    retired_kinds: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """Kinds whose empty shards were dropped. Older epochs still list those shards, but need no host for them."""

    @property
    def next_incarnation(self) -> int:
        """The incarnation that the next rollback starts."""
        return self.incarnation + 1 if self.leap is None else self.leap.incarnation

    @property
    def just_recovered(self) -> bool:
        """Whether no epoch has been committed since `cleancut recover` has made this ledger."""
        return bool(self.skipped) and self.committed <= self.skipped[-1][1]

    def suspended_shards(self) -> Shards:
        """The shards of all suspended parts."""
        return Shards.union(part.shards for part in self.suspended)

    @property
    def has_shards(self) -> bool:
        """Whether there have been shards, or are about to be."""
        return bool(self.sharded) or any(record.hosts for record in self.participants.values())

    def suspended_agents(self) -> tuple[str, ...]:
        """The named agents of all suspended parts."""
        return tuple(agent for part in self.suspended for agent in part.agents)

    @property
    def policy_in_force(self) -> PolicySettings:
        """The policy; the defaults until somebody configures one."""
        return self.policy if self.policy is not None else PolicySettings()

    @property
    def collects(self) -> bool:
        """Whether anything may be deleted. A cluster that an older build began waits until an operator sets rules."""
        return self.retention is not None or bool(self.identity)

    @property
    def retention_in_force(self) -> Retention:
        """The configured retention rules, or the default for this cluster."""
        return self.retention or (DEFAULT if self.identity else KEEP_ALL)

    @property
    def rollback(self) -> RollbackRecord | None:
        """The rollback that began this incarnation, running or ended; None for the first incarnation."""
        return self.rollbacks.get(self.incarnation)

    @property
    def incarnation_begun(self) -> bool:
        """Agents may run in this incarnation. Before that no epoch starts and no topology changes."""
        record = self.rollback
        if record is None:
            # A fork begins with a rollback to the epoch that it comes from. Before that it has no agents.
            return self.origin is None
        return record.state == DONE
