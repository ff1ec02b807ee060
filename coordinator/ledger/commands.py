"""The commands that the leader appends to the replicated log. Each coordinator applies them to its ledger.

A command is ASCII JSON of at most `COMMAND_BYTES_MAX` bytes::

    {"v":1,"id":["c1.5f2a",17],"done":16,"at":1790000000000000000,"term":4,"kind":"commit", ...}

``id`` is (client, sequence number): a command that is resent with the same id is applied once. ``done`` says that the
client has received all results up to that number, so the ledger may drop them.

``at`` is the proposer's wall clock in nanoseconds since 1970. It is for display, with two exceptions: the ledger uses
it to expire access tokens, and to count the rollbacks within a window. After a clock adjustment the leader corrects
the timestamp, so that the count stays right (`coordinator.leader.ages.Spacing`).

``term`` is the proposer's term. The ledger rejects any term but the current one (`LeadCommand`). So when two
coordinators both believe that they lead, only one of them has an effect.

Commands are small and ASCII because pysyncobj is several times slower on other bytes, and stalls on large entries.

Unknown fields are rejected: a replica that ignored what another one understood would diverge from it.

``v`` is 1 for the kinds that every build knows, and higher for newer kinds and fields. An old build must not simply
reject such a command, because the other replicas apply it. It sees the unknown version and stops before the entry
(`coordinator.ledger.results.understood`). So different builds agree as long as no newer feature is used, and a replica
that is too old reports that instead of diverging.

Source: Ongaro's thesis, section 6.3 (client sequence numbers).
"""

# No postponed annotations here: msgspec would compile each of them at every start.

import json
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias, get_args

import msgspec

from coordinator.policy import PolicySettings
from coordinator.retention import Retention
from protocol.channels.resumption import Resumption, UnfitLog
from protocol.control.messages import PackDamage, Waiter
from protocol.control.permits import LimitDefinition, LimitName, Quota, StoredUsage
from protocol.control.rules import RULE_PATTERN, VerdictState
from protocol.control.tasks import TaskMode
from protocol.errors import LimitExceeded
from protocol.ids import AGENT_PATTERN, IDENTITY_CHARS, SAVEPOINT_PATTERN, has_free_name
from protocol.limits import (
    CATALOG_CHARS_MAX,
    COMMAND_BYTES_MAX,
    DROPPED_MAX,
    FENCES_MAX,
    HOSTED_KINDS_MAX,
    KINDS_MAX,
    RENAMES_CARRIED_MAX,
    TOKEN_CHARS_MAX,
)
from protocol.shards import NO_SHARDS, Shards
from protocol.tokens import Grant, KeyName

COMMAND_VERSION: Final = 1
LATER_KINDS: Final = 2
"""Version of the kinds of commands that the first builds do not know."""
FREE_NAMES: Final = 3
"""Version of a command with an agent name that older builds reject, so that they stop before it."""
SEAL_WITH_REPORTS: Final = 4
"""Version of a seal that carries reports."""
LEAVES_OUT: Final = 5
"""Version of a rollback that leaves input out, or is deferred."""
SHARES: Final = 6
"""Version of a registration whose agents others may declare, too."""
EVEN_SHARES: Final = 7
"""Version of a topology or rollback that spreads unassigned shards evenly."""
FULL_EPOCHS: Final = 8
"""Version of a policy that schedules full epochs."""
RELAYS_INPUT: Final = 9
"""Version of the registration of a participant that has an input log and no agents."""
CODES: Final = 10
"""Version of a command with a field that 0.8.0 lacks."""
SENTENCE_CHARS_MAX: Final = 400
"""Length limit of a cause or reason. An escaped character takes up to 12 bytes, and two texts must fit a command."""
WAITING_NOTES_MAX: Final = 16
"""Participants that an abort names as missing; the number of all is recorded beside them."""
OPEN_CHANNELS_MAX: Final = 8
"""Open channels that one waiting note names."""
TIMINGS_MAX: Final = 16
"""Phases in one table of timings."""

Positive = Annotated[int, msgspec.Meta(ge=1, le=2**62)]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
ClientName = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9][a-z0-9._:-]{0,79}\Z")]
Name = Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9][a-z0-9._-]{0,62}\Z")]
SavepointName = Annotated[str, msgspec.Meta(pattern=rf"\A{SAVEPOINT_PATTERN.pattern}\Z")]
RuleName = Annotated[str, msgspec.Meta(pattern=rf"\A{RULE_PATTERN.pattern}\Z")]
AgentName = Annotated[str, msgspec.Meta(pattern=rf"\A{AGENT_PATTERN.pattern}\Z")]
DigestText = Annotated[str, msgspec.Meta(pattern=r"\Ab3:[0-9a-f]{64}\Z")]
Identity = Annotated[str, msgspec.Meta(pattern=rf"\A[0-9a-f]{{{IDENTITY_CHARS}}}\Z")]
BootId = Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
Sentence = Annotated[str, msgspec.Meta(max_length=SENTENCE_CHARS_MAX)]
Word = Annotated[str, msgspec.Meta(max_length=64)]
Timings = Annotated[dict[Word, Count], msgspec.Meta(max_length=TIMINGS_MAX)]

CommandId: TypeAlias = tuple[str, int]
"""(client, sequence number from 1)."""
Purpose: TypeAlias = Literal[Waiter, "full"]
"""Why an epoch is taken, where that changes how it is treated. Its reason is only for people."""


class CommandBase(msgspec.Struct, frozen=True, kw_only=True, tag_field="kind", forbid_unknown_fields=True):
    """What every command carries."""

    kind: ClassVar[str]
    command_version: ClassVar[int] = COMMAND_VERSION
    """See `version_of`."""
    v: int = COMMAND_VERSION
    id: tuple[ClientName, Positive] = ("", 0)
    """`id`, `done` and `term` form the header, which `coordinator.leader.proposals` fills in. The ledger rejects a
    command without an id or a term."""
    done: Count = 0
    at: Count = 0
    term: Count = -1

    @property
    def headless(self) -> bool:
        """Whether the command lacks an id or a term."""
        return not self.id[1] or self.term < 0


class LeadCommand(CommandBase, frozen=True, kw_only=True, tag="lead"):
    """Every leader's first entry. From here on, only commands of this term take effect (invariant I20)."""

    kind: ClassVar[str] = "lead"
    coordinator: Name


class ConfigureCommand(CommandBase, frozen=True, kw_only=True, tag="configure"):
    """Replace the policy."""

    kind: ClassVar[str] = "configure"
    policy: PolicySettings


class FoundCommand(CommandBase, frozen=True, kw_only=True, tag="found"):
    """Initialize an unused ledger as a fork, which starts from another cluster's epoch."""

    kind: ClassVar[str] = "found"
    epoch: Positive
    manifest: DigestText
    """The digest of the epoch's manifest, as signed by this cluster."""
    incarnation: Positive
    """The epoch's incarnation. This cluster starts with the next one."""
    session: Count
    """Highest session that the epoch names."""
    members: Count
    started_at: Count
    origin_cluster: Name
    origin_manifest: DigestText
    dry_run: bool


class IdentifyCommand(CommandBase, frozen=True, kw_only=True, tag="identify"):
    """Permanently set the identity from which message and step ids are derived. Only for an unused ledger."""

    kind: ClassVar[str] = "identify"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    identity: Identity


class AnnounceCommand(CommandBase, frozen=True, kw_only=True, tag="announce"):
    """Part of a list of agents that is too long for one entry; the `RegisterCommand` that follows makes use of it."""

    kind: ClassVar[str] = "announce"
    participant: Name
    boot_id: BootId
    offset: Count
    """The number of agents announced before this part. 0 starts a new list."""
    agents: Annotated[tuple[AgentName, ...], msgspec.Meta(min_length=1)]


class RegisterCommand(CommandBase, frozen=True, kw_only=True, tag="register"):
    """A participant asks for a session; the same boot id gets its session again."""

    kind: ClassVar[str] = "register"
    participant: Name
    boot_id: BootId
    address: Annotated[str, msgspec.Meta(max_length=512)] = ""
    agents: tuple[AgentName, ...] = ()
    announced: Count = 0
    """Number of further agents, announced before."""
    agent_versions: dict[Name, Count] = {}
    targets: tuple[Name, ...] | None = None
    build: Word = ""
    session: Count = 0
    """Session that the participant believes to have; 0: none."""
    incarnation: Count = 0
    """Highest incarnation that it entered; 0: none."""
    kinds: Annotated[tuple[Name, ...], msgspec.Meta(max_length=KINDS_MAX)] = ()
    """Kinds of agents that it can take from others."""
    durability: Literal["epoch", "turn"] = "epoch"
    """The durability with which the participant was started."""
    resumes: Resumption | None = None
    """Where its turn log ends; None: it has no log that it could continue from."""
    hosts: Annotated[tuple[Name, ...], msgspec.Meta(max_length=HOSTED_KINDS_MAX)] | msgspec.UnsetType = msgspec.UNSET
    """Kinds whose agents it creates on demand. They may have any name, so the command has version `FREE_NAMES`."""
    shared_log: bool | msgspec.UnsetType = msgspec.UNSET
    """Its log is in a database, where other hosts can read it."""
    relays_input: bool | msgspec.UnsetType = msgspec.UNSET
    """It has an input log and no agents."""
    stands_in: Name | msgspec.UnsetType = msgspec.UNSET
    """For a recovery worker: the host that runs it on behalf of this lost participant."""
    unfit: UnfitLog | msgspec.UnsetType = msgspec.UNSET
    """It has a turn log, but its code is incompatible with that log."""
    wrote_as: int | msgspec.UnsetType = msgspec.UNSET
    """The session that last wrote its log. Set only after a disaster recovery, while the ledger has a `Leap`."""
    rules: dict[RuleName, bool] | msgspec.UnsetType = msgspec.UNSET
    """The user-defined rules that it hosts -> whether each holds back outputs."""
    shares: bool | msgspec.UnsetType = msgspec.UNSET
    """Others may declare the same agents. Each stays with the participant that has it."""
    cordoned: bool | msgspec.UnsetType = msgspec.UNSET
    """The process was cordoned under its former id."""
    catalog: Annotated[str, msgspec.Meta(max_length=CATALOG_CHARS_MAX)] | msgspec.UnsetType = msgspec.UNSET
    """The message and state types that its version of the application can read."""
    strict: bool | msgspec.UnsetType = msgspec.UNSET
    """Unused. Stored commands have it, and unknown fields are refused."""


class RegisterStandbyCommand(RegisterCommand, frozen=True, kw_only=True, tag="register-standby"):
    """As `RegisterCommand`, but agents of a lost member stay that member's. Only a rollback can bring them here."""

    kind: ClassVar[str] = "register-standby"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS


class WaitingNote(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Where a participant that had not reported was when its epoch was aborted."""

    participant: Name
    phase: Word
    waited_ns: Count = 0
    """The time since it entered this phase, or since the epoch's start if it reported none."""
    open_channels: Annotated[tuple[Name, ...], msgspec.Meta(max_length=OPEN_CHANNELS_MAX)] = ()
    """Sources of channels whose marker had not come."""
    open_count: Count = 0
    """The total number of such channels."""


Loss: TypeAlias = Literal["", "silent", "cut-off"]
"""``silent``: it stopped answering with its connection open. ``cut-off``: it was drained, and reached no peer."""


class MarkLostCommand(CommandBase, frozen=True, kw_only=True, tag="mark-lost"):
    """End a failed session. The same entry aborts its unsealed epochs."""

    kind: ClassVar[str] = "mark-lost"
    session: Positive
    cause: Sentence
    damaged: bool = False
    """Its turn log lacks something that it had acknowledged. No session continues from it."""
    epoch: Count = 0
    """The epoch that `waiting` is about; 0: nothing is known of any."""
    waiting: Annotated[tuple[WaitingNote, ...], msgspec.Meta(max_length=WAITING_NOTES_MAX)] = ()
    """The progress of the unreported members, starting with the lost one."""
    waiting_count: Count = 0
    loss: Loss | msgspec.UnsetType = msgspec.UNSET


class DismissCommand(MarkLostCommand, frozen=True, kw_only=True, tag="dismiss"):
    """Like `MarkLostCommand`, but a participant without agents counts as having left, so no rollback follows."""

    kind: ClassVar[str] = "dismiss"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS


class ForgetCommand(CommandBase, frozen=True, kw_only=True, tag="forget"):
    """Hide an ended participant, which nothing is waiting for, from listings."""

    kind: ClassVar[str] = "forget"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    participant: Name


class LeaveCommand(CommandBase, frozen=True, kw_only=True, tag="leave"):
    """End a session gracefully, with the next topology."""

    kind: ClassVar[str] = "leave"
    session: Positive


class SuspendCommand(CommandBase, frozen=True, kw_only=True, tag="suspend"):
    """A member has stopped its agents. It leaves with the next epoch that holds all that was sent to it."""

    kind: ClassVar[str] = "suspend"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    session: Positive
    incarnation: Positive
    holds_messages: bool = False
    need_ledger: tuple[str, ...] | None = None
    bound: Shards = NO_SHARDS


class RetireKindCommand(CommandBase, frozen=True, kw_only=True, tag="retire-kind"):
    """Drop the suspended shards of an on-demand kind that has no host, with any agents in them."""

    kind: ClassVar[str] = "retire-kind"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    agent_kind: Name
    parts: tuple[Positive, ...]
    """Keys of the suspended parts that the proposer has read, and found safe to drop."""


class ReleaseCommand(CommandBase, frozen=True, kw_only=True, tag="release"):
    """A `RebalanceCommand` for a single member. Only stored journals contain it."""

    kind: ClassVar[str] = "release"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    session: Positive
    topology: Positive
    shards: Shards
    shared_ledger: bool


class ReleaseNote(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A member has stopped some of its shards. See `protocol.control.messages.Release`."""

    session: Positive
    shards: Shards
    shared_ledger: bool


class RebalanceCommand(CommandBase, frozen=True, kw_only=True, tag="rebalance"):
    """Start to hand over the surplus shards of several members, so that they all share the same two epochs."""

    kind: ClassVar[str] = "rebalance"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    topology: Positive
    releases: Annotated[tuple[ReleaseNote, ...], msgspec.Meta(min_length=1)]


class CordonCommand(CommandBase, frozen=True, kw_only=True, tag="cordon"):
    """Keep shards off a participant, or allow them again (`coordinator.ledger.balancing`)."""

    kind: ClassVar[str] = "cordon"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    participant: Name
    cordoned: bool


class ReserveCommand(CommandBase, frozen=True, kw_only=True, tag="reserve"):
    """Choose the next hosts of some shards (`coordinator.ledger.balancing`)."""

    kind: ClassVar[str] = "reserve"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    topology: Positive
    reservations: tuple[tuple[Positive, Shards], ...]
    """A session, and the shards that move to it."""


class ResumeCommand(CommandBase, frozen=True, kw_only=True, tag="resume"):
    """A member has loaded suspended agents, and hosts them from now on.

    Small for any number of agents: `coordinator.ledger.handovers.share_of` says which they are.
    """

    kind: ClassVar[str] = "resume"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    session: Positive
    incarnation: Positive
    ticket: Word
    part: Positive
    """Identifies the group of agents that were suspended together (`SuspendedPart.key`)."""
    suspended: Count
    """The part's agent count when `Resume` was sent. A part only shrinks, so this detects a stale command."""
    adopt: bool = False
    shards: Shards = NO_SHARDS
    """Shards of the part that it has loaded."""


class BeginCommand(CommandBase, frozen=True, kw_only=True, tag="begin"):
    """A member has made agents that nobody declares, and hosts them from now on (`coordinator.leader.handovers`)."""

    kind: ClassVar[str] = "begin"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    session: Positive
    incarnation: Positive
    ticket: Word
    agents: tuple[AgentName, ...]


class TopologyCommand(CommandBase, frozen=True, kw_only=True, tag="topology"):
    """Make the topology that is wanted (all who joined and stay) the current one.

    Small for any number of members: the ledger knows who they are.
    """

    kind: ClassVar[str] = "topology"
    version: Positive
    """Must be the current version plus one: two proposals of one change make one change."""
    even: bool | msgspec.UnsetType = msgspec.UNSET
    """Spread unassigned shards by `protocol.shards.EvenShares`. Stored entries without it keep their placement."""


class StartCommand(CommandBase, frozen=True, kw_only=True, tag="start"):
    """Start an epoch with the members of `topology`; the ledger gives the number."""

    kind: ClassVar[str] = "start"
    topology: Positive
    reason: Sentence
    deadline_ns: Positive
    purpose: Purpose | msgspec.UnsetType = msgspec.UNSET


class Report(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One participant's local snapshot is durable."""

    epoch: Positive
    participant: Name
    session: Positive
    incarnation: Positive
    snapshot: DigestText
    state_bytes: Count = 0
    new_bytes: Count = 0
    in_flight: Count = 0
    timings: Timings = {}
    """Phase -> nanoseconds since the participant's cut."""
    waited_ns: Count = 0
    """Monotonic, since the start of the epoch, as the leader that took it measured."""
    base: Count | msgspec.UnsetType = msgspec.UNSET
    """See `protocol.control.messages.Heartbeat.base`. Stored entries may lack it."""
    slow_sources: Annotated[tuple[Name, ...], msgspec.Meta(max_length=OPEN_CHANNELS_MAX)] | msgspec.UnsetType = (
        msgspec.UNSET
    )
    """After a long wait for markers: the sources of the channels that were last known to be open."""


class ReportsCommand(CommandBase, frozen=True, kw_only=True, tag="reports"):
    """Reports that arrived together; each has its own outcome."""

    kind: ClassVar[str] = "reports"
    reports: Annotated[tuple[Report, ...], msgspec.Meta(min_length=1)]


class AbortCommand(CommandBase, frozen=True, kw_only=True, tag="abort"):
    """End an epoch without a manifest; refused once it is sealed."""

    kind: ClassVar[str] = "abort"
    epoch: Positive
    participant: Annotated[str, msgspec.Meta(max_length=63)] = ""
    """Participant that holds the epoch up; "" if it is no single one."""
    phase: Word
    cause: Sentence
    took_ns: Count = 0
    waiting: Annotated[tuple[WaitingNote, ...], msgspec.Meta(max_length=WAITING_NOTES_MAX)] = ()
    waiting_count: Count = 0


class ForsakeCommand(CommandBase, frozen=True, kw_only=True, tag="forsake"):
    """Abandon a sealed epoch, once the store guarantees that it gets no manifest (`protocol.epochs.tombstones`)."""

    kind: ClassVar[str] = "forsake"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    epoch: Positive
    manifest: DigestText
    """Digest of the sealed manifest."""
    participant: Annotated[str, msgspec.Meta(max_length=63)] = ""
    """Participant whose object is damaged or gone; "" if it is no single one."""
    phase: Word
    cause: Sentence
    took_ns: Count = 0


class SealCommand(CommandBase, frozen=True, kw_only=True, tag="seal"):
    """Fix the manifest digest of a validated cut. From here on, the epoch can only be committed or abandoned."""

    kind: ClassVar[str] = "seal"
    epoch: Positive
    manifest: DigestText
    previous: Annotated[str, msgspec.Meta(pattern=r"\A(b3:[0-9a-f]{64})?\Z")] = ""
    """Manifest of the epoch sealed before; part of the manifest's bytes."""
    reports: Annotated[tuple[Report, ...], msgspec.Meta(min_length=1)] | msgspec.UnsetType = msgspec.UNSET
    """The reports that the ledger lacks. They are recorded only if the seal succeeds."""
    took_ns: Count = 0
    phases: Timings = {}


class CommitCommand(CommandBase, frozen=True, kw_only=True, tag="commit"):
    """The manifest is durable in the store."""

    kind: ClassVar[str] = "commit"
    epoch: Positive
    manifest: DigestText
    took_ns: Count = 0
    phases: Timings = {}


class AdoptCommand(CommandBase, frozen=True, kw_only=True, tag="adopt"):
    """With the next rollback these agents are placed on this session."""

    kind: ClassVar[str] = "adopt"
    session: Positive
    agents: Annotated[tuple[AgentName, ...], msgspec.Meta(min_length=1)]
    move: bool = False
    """Take them from live hosts, too."""
    cancel: bool | msgspec.UnsetType = msgspec.UNSET
    """Withdraw their adoptions instead."""


class RollbackCommand(CommandBase, frozen=True, kw_only=True, tag="rollback"):
    """Start the next incarnation by rolling the whole cluster back to an epoch.

    Members are all live sessions, each with the agents that it hosts then.
    """

    kind: ClassVar[str] = "rollback"
    incarnation: Positive
    """Must be the current one plus one: two proposals of one rollback make one rollback."""
    epoch: Count
    """A committed epoch, or 0: the start."""
    membership: Count
    """Must be the current `LedgerState.membership`: then the leader has placed the agents on the participants that are
    there now."""
    cause: Sentence
    automatic: bool = True
    """Counts towards `PolicySettings.max_rollbacks`."""
    fences: Annotated[tuple[Name, ...], msgspec.Meta(max_length=FENCES_MAX)] = ()
    """Stores and sinks that must acknowledge the incarnation before the first `Restore` is sent."""
    waited_ns: Count = 0
    """Time since the leader saw that a rollback is needed."""
    renames: Annotated[tuple[tuple[AgentName, AgentName], ...], msgspec.Meta(max_length=RENAMES_CARRIED_MAX)] = ()
    """(agent of the epoch, its name from now on)."""
    dropped: Annotated[tuple[AgentName, ...], msgspec.Meta(max_length=DROPPED_MAX)] = ()
    """Agents of the epoch that nobody takes, and that are given up on purpose."""
    newest: Count | None = None
    """The default target when the rollback was prepared. If another epoch has committed since, the command is
    rejected, because it would discard that epoch. None if an operator chose the epoch, and so accepts the loss."""
    leave_out: tuple[Word, ...] | msgspec.UnsetType = msgspec.UNSET
    """Inputs to skip after the restore (`protocol.restore.ancestry.LeftOut.named`)."""
    through: tuple[tuple[Name, Count], ...] | msgspec.UnsetType = msgspec.UNSET
    """See `protocol.restore.ancestry.LeftOut.through`."""
    deferred: bool | msgspec.UnsetType = msgspec.UNSET
    """No participant is running. The incarnation ends now, and the restore happens once participants start."""
    even: bool | msgspec.UnsetType = msgspec.UNSET
    """See `TopologyCommand.even`."""
    in_place_of: Count | msgspec.UnsetType = msgspec.UNSET
    """The newer epoch that is passed over because it is damaged."""


class FenceCommand(CommandBase, frozen=True, kw_only=True, tag="fence"):
    """A store or sink refuses everything older than this incarnation from now on."""

    kind: ClassVar[str] = "fence"
    incarnation: Positive
    fence: Name
    took_ns: Count = 0


class RestoredNote(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One participant has restored its part of the epoch."""

    participant: Name
    session: Positive
    state: DigestText
    """Digest of what it restored."""
    took_ns: Count = 0


class RestoredCommand(CommandBase, frozen=True, kw_only=True, tag="restored"):
    """These participants have restored their parts of the epoch. The rollback ends with the last member."""

    kind: ClassVar[str] = "restored"
    incarnation: Positive
    restored: Annotated[tuple[RestoredNote, ...], msgspec.Meta(min_length=1)]
    took_ns: Count = 0
    """Monotonic, since the rollback began, as the leader measured."""


class RollbackFailedCommand(CommandBase, frozen=True, kw_only=True, tag="rollback-failed"):
    """A participant cannot restore its part of the epoch, so this incarnation never runs."""

    kind: ClassVar[str] = "rollback-failed"
    incarnation: Positive
    participant: Name
    session: Positive
    why: Word
    """``corrupt``, ``unfit``, ``store`` or ``entered``; see `protocol.control.messages.RestoreFailed`."""
    cause: Sentence
    damage: PackDamage | msgspec.UnsetType = msgspec.UNSET


class PinCommand(CommandBase, frozen=True, kw_only=True, tag="pin"):
    """A committed epoch is named and kept: a savepoint."""

    kind: ClassVar[str] = "pin"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    epoch: Positive
    name: SavepointName


class UnpinCommand(CommandBase, frozen=True, kw_only=True, tag="unpin"):
    """Remove a savepoint. Its epoch is then kept no longer than any other."""

    kind: ClassVar[str] = "unpin"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    name: SavepointName


class RetainCommand(CommandBase, frozen=True, kw_only=True, tag="retain"):
    """Replace the retention rules."""

    kind: ClassVar[str] = "retain"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    rules: Retention


class RetireCommand(CommandBase, frozen=True, kw_only=True, tag="retire"):
    """Release epochs for deletion, with all objects of epochs up to `through` that no kept epoch references."""

    kind: ClassVar[str] = "retire"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    epochs: tuple[tuple[Positive, Positive], ...]
    """Inclusive ranges of epoch numbers."""
    through: Count
    incarnation: Positive
    rules: Retention
    """The rules that selected the epochs. Both the rules and the incarnation must still be current."""


class ReadmitCommand(CommandBase, frozen=True, kw_only=True, tag="readmit"):
    """Make a retired epoch restorable again, after the store was restored from a backup."""

    kind: ClassVar[str] = "readmit"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    epoch: Positive
    manifest: DigestText
    incarnation: Positive
    started_at: Count
    members: Count
    lost: tuple[Positive, Positive]
    """The inclusive range of epochs that the restored store lacks."""


class GrantCommand(CommandBase, frozen=True, kw_only=True, tag="grant"):
    """Register a named access token."""

    kind: ClassVar[str] = "grant"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    grant: Grant
    by: Word = ""
    """Who requested it, or "" if it was signed while the cluster was stopped."""
    alone: bool = False
    """The earlier tokens of its name are revoked."""


class RevokeCommand(CommandBase, frozen=True, kw_only=True, tag="revoke"):
    """Revoke all access tokens issued under a name so far."""

    kind: ClassVar[str] = "revoke"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    name: KeyName
    unlisted: bool = False
    """Revoke the name even if no token is registered under it."""


class VerdictCommand(CommandBase, frozen=True, kw_only=True, tag="verdict"):
    """Record the result of evaluating a user-defined rule on an epoch."""

    kind: ClassVar[str] = "verdict"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    rule: RuleName
    epoch: Positive
    state: VerdictState
    says: Sentence = ""


class OverruleCommand(CommandBase, frozen=True, kw_only=True, tag="let-go"):
    """Release the outputs that a rule is holding back, up to the newest epoch."""

    kind: ClassVar[str] = "let-go"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    rule: RuleName


class ForgetRuleCommand(CommandBase, frozen=True, kw_only=True, tag="forget-rule"):
    """Remove a rule whose hosts have gone."""

    kind: ClassVar[str] = "forget-rule"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    rule: RuleName


TaskToken: TypeAlias = Annotated[str, msgspec.Meta(min_length=1, max_length=TOKEN_CHARS_MAX)]


class ControlTaskCommand(CommandBase, frozen=True, kw_only=True, tag="control-task"):
    """Pause, resume or cancel a task. Only releases before 0.5.0 write it."""

    kind: ClassVar[str] = "control-task"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    task: TaskToken
    mode: TaskMode
    by: Sentence = ""


class TaskEndedCommand(CommandBase, frozen=True, kw_only=True, tag="task-ended"):
    """An epoch of this incarnation has no work of a cancelled task. Only releases before 0.5.0 write it."""

    kind: ClassVar[str] = "task-ended"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    task: TaskToken
    epoch: Positive
    incarnation: Positive


class ControlTasksCommand(CommandBase, frozen=True, kw_only=True, tag="control-tasks"):
    """Pause, resume or cancel tasks: all of them, or none."""

    kind: ClassVar[str] = "control-tasks"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    tasks: tuple[TaskToken, ...]
    mode: TaskMode
    by: Sentence = ""
    agent: str = ""
    """See `TaskControl.agent`."""


class TasksEndedCommand(CommandBase, frozen=True, kw_only=True, tag="tasks-ended"):
    """An epoch of this incarnation has no work of these cancelled tasks."""

    kind: ClassVar[str] = "tasks-ended"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    tasks: tuple[TaskToken, ...]
    epoch: Positive
    incarnation: Positive


class DefineLimitCommand(CommandBase, frozen=True, kw_only=True, tag="define-limit"):
    """Record a limit on steps as the application's code defines it."""

    kind: ClassVar[str] = "define-limit"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    definition: LimitDefinition


class RecordUsageCommand(CommandBase, frozen=True, kw_only=True, tag="record-usage"):
    """Replace the stored usage of some limits and tenants."""

    kind: ClassVar[str] = "record-usage"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    rows: tuple[tuple[LimitName, str, StoredUsage], ...]


class ChangeLimitCommand(CommandBase, frozen=True, kw_only=True, tag="change-limit"):
    """Apply an operator's change to a limit."""

    kind: ClassVar[str] = "change-limit"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    limit: LimitName
    tenant: str = ""
    """The value of the ``per`` label whose figures change. Empty for the limit's own figures."""
    reset: bool = False
    """Drop earlier overrides first."""
    override: Quota = Quota()
    paused: bool | None = None
    """None leaves this as it is."""


class CloseGapCommand(CommandBase, frozen=True, kw_only=True, tag="close-gap"):
    """Close a gap, a period whose steps may be unrecorded, after an operator has checked it."""

    kind: ClassVar[str] = "close-gap"
    command_version: ClassVar[int] = LATER_KINDS
    v: int = LATER_KINDS
    gap: Annotated[str, msgspec.Meta(min_length=1, max_length=256)]


Command: TypeAlias = (
    LeadCommand
    | ConfigureCommand
    | FoundCommand
    | IdentifyCommand
    | AnnounceCommand
    | RegisterCommand
    | RegisterStandbyCommand
    | MarkLostCommand
    | DismissCommand
    | ForgetCommand
    | RetireKindCommand
    | LeaveCommand
    | SuspendCommand
    | ReleaseCommand
    | RebalanceCommand
    | CordonCommand
    | ReserveCommand
    | BeginCommand
    | ResumeCommand
    | TopologyCommand
    | StartCommand
    | ReportsCommand
    | AbortCommand
    | ForsakeCommand
    | SealCommand
    | CommitCommand
    | AdoptCommand
    | RollbackCommand
    | FenceCommand
    | RestoredCommand
    | RollbackFailedCommand
    | PinCommand
    | UnpinCommand
    | RetainCommand
    | RetireCommand
    | ReadmitCommand
    | GrantCommand
    | RevokeCommand
    | VerdictCommand
    | OverruleCommand
    | ForgetRuleCommand
    | ControlTaskCommand
    | TaskEndedCommand
    | ControlTasksCommand
    | TasksEndedCommand
    | DefineLimitCommand
    | ChangeLimitCommand
    | RecordUsageCommand
    | CloseGapCommand
)

VERSIONS: Final = {command.kind: command.command_version for command in get_args(Command)}
"""Kind -> version that this build applies."""


_encode: Final = msgspec.json.Encoder(order="sorted").encode


def to_ascii_json(value: Any) -> str:  # noqa: ANN401 - any msgspec structure
    """Canonical JSON: sorted keys, no spaces, ASCII."""
    data = _encode(value)
    if data.isascii() and b"\x7f" not in data:
        return data.decode("ascii")
    # This gives the same text with escapes, and takes ten times as long.
    return json.dumps(
        msgspec.to_builtins(value, str_keys=True), ensure_ascii=True, sort_keys=True, separators=(",", ":")
    )


def version_of(command: Command) -> int:
    """What a command's ``v`` must be in the log."""
    if isinstance(command, StartCommand) and command.purpose is not msgspec.UNSET:
        return CODES
    if isinstance(command, RollbackFailedCommand) and command.damage:
        return CODES
    if isinstance(command, AdoptCommand) and command.cancel:
        return CODES
    if isinstance(command, MarkLostCommand) and command.loss is not msgspec.UNSET:
        return CODES
    if isinstance(command, RollbackCommand) and (command.through or command.in_place_of is not msgspec.UNSET):
        return CODES
    if isinstance(command, ConfigureCommand) and command.policy.full_every_ns:
        return FULL_EPOCHS
    if isinstance(command, SealCommand) and command.reports:
        return SEAL_WITH_REPORTS
    if isinstance(command, TopologyCommand | RollbackCommand) and command.even:
        return EVEN_SHARES
    if isinstance(command, RollbackCommand) and (command.deferred or command.leave_out is not msgspec.UNSET):
        return LEAVES_OUT
    if isinstance(command, RegisterCommand) and command.relays_input:
        return RELAYS_INPUT
    if isinstance(command, RegisterCommand) and command.shares:
        return SHARES
    if isinstance(command, RegisterCommand) and command.hosts:
        return FREE_NAMES
    agents: tuple[str, ...] = ()
    if isinstance(command, AnnounceCommand | RegisterCommand | AdoptCommand | BeginCommand):
        agents = command.agents
    elif isinstance(command, RollbackCommand):
        agents = (*command.dropped, *(agent for pair in command.renames for agent in pair))
    return FREE_NAMES if any(map(has_free_name, agents)) else command.command_version


def agents_that_fit(agents: tuple[str, ...], size: int) -> int:
    """Return how many of these ids fit into `size` bytes of a command."""
    for count, agent in enumerate(agents):
        size -= len(json.dumps(agent)) + 1  # with escapes, quotes and comma
        if size < 0:
            return count
    return len(agents)


def encode_command(command: Command, *, at: int) -> str:
    """A command as it goes into the log.

    Args:
        command: Made by the leader's machine, which has no wall clock.
        at: Wall clock of the driver, nanoseconds since 1970. A command that is sent again may carry another `at`.

    Raises:
        LimitExceeded: Over `COMMAND_BYTES_MAX`.
    """
    text = to_ascii_json(msgspec.structs.replace(command, at=max(0, at), v=max(command.v, version_of(command))))
    if len(text) > COMMAND_BYTES_MAX:
        raise LimitExceeded(
            f"ledger command {command.kind!r} of {len(text)} bytes exceeds the limit of {COMMAND_BYTES_MAX}"
        )
    return text


def command_bytes(value: Any) -> int:  # noqa: ANN401 - a command or a part of one
    """Bytes that this takes in the log, at most (`at` of any length included)."""
    return len(to_ascii_json(value)) + 20


def sentence(text: str) -> str:
    """Sanitize text for the ledger: printable, and at most `SENTENCE_CHARS_MAX` characters.

    Causes come from participants and their agents: escape codes must not reach an operator's terminal through them.
    """
    text = text[: SENTENCE_CHARS_MAX + 1]  # a cause may be megabytes long
    clean = text if text.isprintable() else "".join(char if char.isprintable() else " " for char in text)
    if len(clean) > SENTENCE_CHARS_MAX:
        clean = clean[: SENTENCE_CHARS_MAX - 3] + "..."
    return clean


def word(text: str) -> str:
    """`text` as a short label: printable, at most 64 characters."""
    return sentence(text)[:64]
