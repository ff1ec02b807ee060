"""What the ledger remembers. Plain mutable records; only `coordinator.ledger.ledger` changes them.

Everyone else (leader's machine, API, blame) reads. Dictionaries may stand in another order on another replica that
came from a snapshot: iterate them sorted.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Iterable
from typing import Final

import msgspec

from coordinator.ledger.commands import WaitingNote
from coordinator.policy import PolicySettings
from coordinator.retention import DEFAULT, KEEP_ALL, Retention
from protocol.control.catalogs import Catalog
from protocol.control.gaps import NO_GAPS, Gaps
from protocol.control.rules import VerdictState
from protocol.epochs.suspension import SuspendedPart
from protocol.members import Member, StreamEnd
from protocol.restore.ancestry import LeftOut
from protocol.shards import NO_SHARDS, Shards, Stay
from protocol.tokens import Grant

LEDGER_FORMAT: Final = 16
"""Of every dump that this build writes. Raise it with each new field: an older build would drop that, so it has to refuse the dump."""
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
    """See `protocol.members.Member.fresh`."""
    fresh_of: dict[str, int] = {}
    """See `protocol.members.Member.fresh_of`."""
    ended: int | None = None
    """Set when another participant that had adopted an agent of this program leaves in order: the newest epoch started by then.
    None: that has not happened in this incarnation."""
    before: str = ""
    """Why the session before this one was lost."""
    lost_as_member: bool = False
    """A session was lost while it ran agents, and later sessions make the same ids. They may repeat its steps."""
    line: int = 0
    """Session with which its streams began (`protocol.channels.resumption`); 0: this one."""
    streams: tuple[StreamEnd, ...] = ()
    """Where its streams stood when this session took over."""
    resumed_from: int = 0
    """Session whose log of turns this one continues from; 0: none."""
    base: int = 0
    """`Report.base` of its last report. A later leader has no other if the participant is lost."""
    damaged: bool = False
    """Its log of turns has lost something. No session continues from it."""
    needs: str = ""
    """Why the code that came last for its log of turns did not fit it. Only an operator gives such a log up."""
    hands_over: bool = False
    """It leaves, or has left, and its agents are kept (`coordinator.ledger.handovers`)."""
    holds_messages: bool = False
    need_ledger: tuple[str, ...] | None = None
    """See `protocol.control.messages.Suspend`."""
    resumed: str = ""
    """See `protocol.members.Member.resumed`."""
    forgotten: bool = False
    """An operator has taken it off the lists. The record stays, so that its agents get new ids if it ever comes back."""
    hosts: tuple[str, ...] = ()
    shards: Shards = NO_SHARDS
    releasing: Shards = NO_SHARDS
    drained: bool = False
    """See `protocol.members.Member`."""
    bound: Shards = NO_SHARDS
    """See `SuspendedPart.bound`."""
    shared_log: bool = False
    stands_in: str = ""
    """See `protocol.control.messages.Register`."""
    catalog: int = 0
    """Its key in `LedgerState.catalogs`; 0 if it has none."""
    last_epoch: int = 0
    """The epoch with which it has left in order. A rollback to an earlier one makes this 0 again."""

    @property
    def has_handed_over(self) -> bool:
        """It asked to hand over, and was let go in order. One that was dismissed while it waited has a `cause`."""
        return self.state == LEFT and self.hands_over and not self.cause

    @property
    def log_waits(self) -> bool:
        """The session has ended, and its log may have acknowledged input that nobody else has."""
        undone = self.state == LEFT and (bool(self.cause) or (self.hands_over and not self.last_epoch))
        return (self.state == LOST or undone) and not self.forgotten

    def holds(self, agent: str) -> bool:
        """Whether an agent is placed here, by its name or by its shard."""
        return agent in self.shards or agent in self.agents

    def keep_shards(self) -> None:
        """It releases none of the shards that it has."""
        self.releasing, self.drained = NO_SHARDS, False

    @property
    def agentless(self) -> bool:
        """Its program declares no agent, and it has taken neither agents nor messages of another."""
        return not self.declared and not self.agents and not self.resumed and not self.hosts

    @property
    def live(self) -> bool:
        """The session holds its id and agents."""
        return self.state in LIVE

    def fresh_as(self, agent: str) -> int:
        """The number from which the ids of this agent's first messages are derived (`protocol.members.Member.fresh`)."""
        return self.fresh_of.get(agent, self.fresh)

    def name_fresh(self, agents: Iterable[str], number: int) -> None:
        """Derive the ids of these agents' first messages from this number."""
        fresh_of = {**self.fresh_of, **dict.fromkeys(agents, number)}
        self.fresh_of = {agent: each for agent, each in sorted(fresh_of.items()) if each != self.fresh}

    def begin_as_new(self, number: int) -> None:
        """Derive the ids of the first messages from this number, for all agents that its program declares."""
        others = {agent: self.fresh_as(agent) for agent in self.adopted if agent not in self.declared}
        self.fresh, self.fresh_of = number, {agent: each for agent, each in others.items() if each != number}

    def member(self) -> Member:
        """As a member of a topology."""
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
        """Who waits for an epoch to hand agents over, in words; "" if nobody does."""
        member = next((each for each in self.members if each.leaving or each.releasing), None)
        return "" if member is None else f"{member.id} {'leaves' if member.leaving else 'hands shards over'}"

    dismissed: tuple[str, ...] = ()
    """Members without agents that are gone. The next topology needs no rollback for them."""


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
    reported_at: int = 0
    """Wall clock, ns."""
    term: int = 0
    """Of the leader that took the report."""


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
    started_at: int
    """Wall clock of the leader that started it, ns; part of the manifest."""
    deadline_ns: int
    terms: tuple[int, ...]
    """Of the leaders that worked on it, in order."""
    incarnation: int
    topology: int
    members: dict[str, MemberRecord] = {}
    """Fixed at the start (I7). Emptied for old epochs of large clusters (`trimmed`)."""
    members_count: int = 0
    reported_count: int = 0
    trimmed: bool = False
    elapsed_ns: int = 0
    """Monotonic time that is known to have passed since the start; a later leader goes on from it."""
    previous: str = ""
    """From `SEALED` on: manifest of the epoch sealed before."""
    manifest: str = ""
    """From `SEALED` on: digest of the manifest; "" again for one that was forsaken."""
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
    """It was committed, and retention has given it up (`coordinator.ledger.retirement`)."""

    @property
    def kept(self) -> bool:
        """It can be restored."""
        return self.state == COMMITTED and not self.retired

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
        """It has restored its part of the epoch."""
        return bool(self.state)


class RollbackRecord(msgspec.Struct, kw_only=True):
    """One rollback, and with it the beginning of one incarnation."""

    incarnation: int
    epoch: int
    """Epoch that it goes to; 0: the start."""
    manifest: str
    """Of the epoch; "" for the start."""
    cause: str
    automatic: bool
    state: str = FENCING
    terms: tuple[int, ...]
    """Of the leaders that worked on it, in order."""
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
    """Time from the start of the epoch to `started_at`, by wall clocks. It is used if no coordinator has measured that time
    (`coordinator.leader.ages`)."""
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
    """In words."""

    @property
    def running(self) -> bool:
        """Neither done nor given up."""
        return self.state in RUNNING


class OriginRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What this cluster is a fork of."""

    cluster: str
    epoch: int
    manifest: str
    """Of the original; this cluster's own is in the epoch's record."""
    dry_run: bool
    """Effects are not done and sinks are not written to; see `protocol.restore.forks`."""


class SavepointRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A name and what it stands for, until it is taken back."""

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
    """Of the last epoch."""


class RuleRecord(msgspec.Struct, kw_only=True):
    """One of the users' rules (`coordinator.ledger.rules`)."""

    holds: bool = False
    """Outputs wait for its verdicts."""
    hosts: tuple[str, ...] = ()
    judged: int = 0
    """Epochs up to this one wait for no verdict."""
    held: int = 0
    """The last epoch in which it has held."""
    let_go: int = 0
    """An operator has overruled it up to this epoch."""
    spans: tuple[VerdictSpan, ...] = ()
    """Oldest first."""


class ClientRecord(msgspec.Struct, kw_only=True):
    """What is remembered of a client's commands."""

    floor: int = 0
    """Numbers up to here are answered or forgotten."""
    results: dict[int, str] = {}
    """Number -> result, above the floor."""


class KeyRecord(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The tokens of one name. Instants are milliseconds of the wall clock."""

    grant: Grant | None = None
    """Of the newest one; None: the name was revoked without having been listed."""
    by: str = ""
    ends: int = 0
    """Of the one that lasts longest."""
    void_through: int = 0
    """Those that were issued up to this instant are revoked."""
    revoked_at: int = 0
    remembered: int = 0
    """Until then a token of this name has not ended, revoked or not."""

    @property
    def is_revoked(self) -> bool:
        """Whether all are."""
        return self.grant is None or self.grant.issued <= self.void_through

    def is_good(self, now: int) -> bool:
        """Whether one of them is."""
        return not self.is_revoked and now < self.ends


class Leap(msgspec.Struct, kw_only=True):
    """`cleancut recover` has let an incarnation go on, from a ledger that may have missed its last changes."""

    incarnation: int
    """That of the next rollback. The lost ledger may have used those before it."""
    sessions: tuple[int, int]
    """First and last of those that only the lost ledger may have given out."""
    missed: str = ""
    """A participant that has shown such a change. Then no log of turns counts, and everybody goes back."""


class LedgerState(msgspec.Struct, kw_only=True):
    """All of it. One entry of the log changes it from one consistent value to the next."""

    format: int = LEDGER_FORMAT
    cluster: str
    term: int = 0
    """Of the newest `LeadCommand`."""
    leader: str = ""
    incarnation: int = 1
    """Only grows (I10)."""
    base: int = 0
    """Epoch that this incarnation began from; 0: the start."""
    identity: str = ""
    """What ids and tokens are derived from. "": a build without identities began the cluster, and they are derived from
    its name."""
    origin: OriginRecord | None = None
    """None: this cluster is no fork."""
    session: int = 0
    """Newest session given out."""
    membership: int = 0
    """Changes of who is live and who hosts what."""
    adoptions: dict[str, str] = {}
    """Agent -> live participant that hosts it from the next rollback on."""
    rollbacks: dict[int, RollbackRecord] = {}
    """By the incarnation that they began."""
    stays: dict[str, dict[str, int]] = {}
    """Earlier hosts of agents that have moved (`protocol.restore.former_hosts`)."""
    stopped: str = ""
    """Why there are no automatic rollbacks any more; "" while there are."""
    stopped_at: int = 0
    """When they were stopped last, by the wall clock; for people only."""
    policy: PolicySettings | None = None
    """None: nobody configured one yet."""
    failures: int = 0
    """Epochs aborted in a row for a reason that counts (`coordinator.policy`)."""
    participants: dict[str, ParticipantRecord] = {}
    announced: dict[str, AnnouncedRecord] = {}
    announcements: int = 0
    """Begun so far."""
    topology: TopologyRecord = msgspec.field(default_factory=TopologyRecord)
    epoch: int = 0
    """Newest epoch started; numbers only grow (I10)."""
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
    """Agents whose hosts have left in order, oldest first."""
    moved: dict[str, int] = {}
    """Agent -> newest epoch when it was last resumed by another participant than the one that had left it."""
    retention: Retention | None = None
    """None: nobody has set rules, and nothing was collected."""
    collected_through: int = 0
    """The newest epoch at the last collection."""
    horizon: int = 0
    """See `protocol.control.messages.EpochCommitted.horizon`."""
    sharded: tuple[str, ...] = ()
    """Kinds that have ever had shards."""
    renewed: Shards = NO_SHARDS
    """See `protocol.control.messages.TopologyChanged`."""
    shard_stays: tuple[Stay, ...] = ()
    """Oldest first."""
    skipped: tuple[tuple[int, int], ...] = ()
    """First and last of each run of epochs' numbers that a recovery has left out (`coordinator.ledger.recovery`)."""
    keys: dict[str, KeyRecord] = {}
    """By name."""
    key_changes: int = 0
    """How often `keys` has changed."""
    rules: dict[str, RuleRecord] = {}
    """Users' rules, by name."""
    catalogs: dict[int, Catalog] = {}
    """Message catalogs by number, ascending (`coordinator.ledger.catalogs`)."""
    gaps: Gaps = NO_GAPS
    leap: Leap | None = None
    """Until the next rollback."""
    replies_unknown_before: int = 0
    """A rollback to an earlier epoch than this may undo answers that only a lost leader knew of."""
    left_out: tuple[LeftOut, ...] = ()
    """Oldest first."""

    @property
    def next_incarnation(self) -> int:
        """The one that the next rollback begins."""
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
        return bool(self.sharded) or any(each.hosts for each in self.participants.values())

    def suspended_agents(self) -> tuple[str, ...]:
        """The agents of all these parts."""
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
        """The rules that count."""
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
