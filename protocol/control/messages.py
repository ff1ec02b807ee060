"""Messages on the control connection between a participant and the coordinators.

Control messages are msgpack maps with a ``type`` tag, one for each WebSocket message. Unknown fields are ignored and
missing ones take their default. Both ends speak the same version (`protocol.control.same_version`). An unknown tag is a
`MalformedFrame`.

A coordinator's command carries its term, the incarnation and the target session. A participant obeys only the highest
term it has seen, and ignores commands for other sessions (R1). Fields named `sentence` hold a human-readable
explanation.

The handshake: `Register` -> `Registered` -> `TopologyChanged` -> `TopologyAccepted` -> member.

A *gap* is a period whose steps may have run without a surviving record, as after a restore from a backup. The
*clearance* is the epoch up to which user-defined rules allow outputs to be released. A *task* is all turns that one
input causes, and a *question* is a step that a person answers. *Sleeper files* list agents that were evicted from
memory. A *machine* is the state machine at either end.
"""

# No postponed annotations here: msgspec would compile each of them at every start.

from collections.abc import Callable
from functools import cache
from typing import Annotated, Any, Literal, TypeAlias

import msgspec

from protocol.audit import ROWS_MAX, AuditEntry
from protocol.channels.resumption import Resumption, UnfitLog
from protocol.control.alerts import Alerts, Restart
from protocol.control.answered import AnsweredCall
from protocol.control.catalogs import CatalogStatus
from protocol.control.gaps import NO_GAPS, Gaps
from protocol.control.lease import LeaseRule
from protocol.control.load import LoadReport
from protocol.control.operator_requests import ConsultRequest, ReadReply, ReadStreams
from protocol.control.permits import LimitBacklog, LimitDefinition, PermitState
from protocol.control.rules import Clearance, VerdictState
from protocol.control.same_version import PROTOCOL_VERSION
from protocol.control.tasks import TaskControl, TaskRequest
from protocol.control.triggers import Triggers
from protocol.control.work import Work
from protocol.control.written import NOTHING_WRITTEN, Written
from protocol.epochs.suspension import SuspendedPart
from protocol.errors import MalformedFrame, printable
from protocol.limits import CONTROL_BYTES_MAX
from protocol.members import Member
from protocol.restore.ancestry import Ancestry, LeftOut
from protocol.restore.plan import AgentCode, LaterInputs, Outside
from protocol.shards import NO_SHARDS, Shards, Stay
from protocol.sources import SplitStatus

# --- participant to coordinator -------------------------------------------------------------------------------------


class Control(msgspec.Struct, frozen=True, kw_only=True, tag_field="type", forbid_unknown_fields=False):
    """Base of all control messages."""


class Register(Control, frozen=True, kw_only=True, tag="register"):
    """First message on a connection."""

    cluster: str
    participant: str
    boot_id: str
    """32 hex digits minted at process start. The same boot id on a new connection resumes its session; another one of a
    live session is refused (``id-taken``)."""
    protocol: int = PROTOCOL_VERSION
    build: str = ""
    address: str = ""
    """Where peers reach its transport: ``ws://host:port``, ``mqtt:``, ``memory:``."""
    agents: tuple[str, ...] = ()
    agent_versions: dict[str, int] = {}
    """Kind -> state version. A kind that it does not declare is left out if it has version 1."""
    targets: tuple[str, ...] | None = None
    """Participants it sends to; None: all."""
    session: int = 0
    """Session to resume, 0: none."""
    incarnation: int = 0
    """Highest incarnation entered by any process of this participant; 0 if none."""
    kinds: tuple[str, ...] = ()
    """Kinds of agents that it can take from others."""
    dry_run: bool = False
    """Its store belongs to a fork (`protocol.restore.forks`), so it does no steps and writes to no sink."""
    durability: str = "epoch"
    """The participant's durability mode. It must match the cluster's policy."""
    resumes: Resumption | None = None
    """It wants to continue from its turn log; None: it has no log, or cannot read it."""
    unfit: UnfitLog | None = None
    """A log that this code cannot replay. Registration is refused if that log is still current."""
    hosts: tuple[str, ...] = ()
    """The kinds of on-demand agents that it hosts."""
    written: Written = NOTHING_WRITTEN
    """What its folder held when the process started."""
    relays_input: bool | msgspec.UnsetType = msgspec.UNSET
    """It has no agents but an input log, so only its own next process can resend what it has acknowledged."""
    shared_log: bool = False
    """Its log is in a database, so other hosts can recover from it."""
    stands_in: str = ""
    """For a recovery worker (`StandIn`): the host it runs in, whose token it may use. Otherwise empty."""
    former_id: str = ""
    """For a worker that was replaced and joins again: its last id."""
    rules: dict[str, bool] = {}
    """The rules of its program -> whether they hold outputs back."""
    catalog: str = ""
    """The messages that its code can read (`protocol.control.catalogs`)."""
    renamed_from: dict[str, tuple[str, ...]] = {}
    """The former names of each kind that has any."""
    new_kinds: tuple[str, ...] = ()
    """Kinds whose agents are meant to start empty."""
    dials: bool = False
    """Its transport connects to the addresses of peers, so its own address is checked (`ReachPeer`)."""
    echoes: bool = False
    """It sends and answers echo requests through its broker, so it can check a peer and be checked (`ReachPeer`)."""
    marks_store: bool = False
    """It has written `protocol.storage.probe.mark_key` to its store, where the leader must find it."""
    may_begin_log: bool | msgspec.UnsetType = msgspec.UNSET
    """It has no turn log to resume, and understands `RegisterRefused.new`. It says so only until it has got that."""


class WaitingAgent(msgspec.Struct, frozen=True, kw_only=True):
    """An agent whose turn is parked until an operator settles a step."""

    agent: str
    step: str
    token: str
    cause: str
    """``in-doubt`` or ``diverged``."""


class Heartbeat(Control, frozen=True, kw_only=True, tag="heartbeat"):
    """Keeps the lease. Sent after `HEARTBEAT_NS` without another message, and when an agent begins to wait."""

    session: int
    open_epochs: tuple[int, ...] = ()
    base: int = 0
    """The oldest epoch this participant may still read or reference. The collector keeps it and all later ones."""
    waiting: tuple[WaitingAgent, ...] = ()
    """The first `WAITING_LISTED_MAX` agents that await an operator's decision. For display only."""
    waiting_count: int = 0
    questions: int = 0
    """Number of open questions."""
    alerts: Alerts = Alerts()
    """The current alerts, for operators."""
    restart: Restart | msgspec.UnsetType = msgspec.UNSET
    """Estimated restart cost, for display. Unset if turns are not logged."""
    written: Written = NOTHING_WRITTEN
    backlogs: tuple[LimitBacklog, ...] | msgspec.UnsetType = msgspec.UNSET
    """The turns that limits hold back, for display."""
    sources: tuple[SplitStatus, ...] | msgspec.UnsetType = msgspec.UNSET
    """The splits that it reads, for display."""
    ending: bool = False
    """It has received a shutdown signal. Coordinators that are also shutting down wait for it."""
    workspaces: bool = False
    """Its agents have workspaces, so it is asked to save outside edits before a triggered epoch."""
    load: LoadReport | msgspec.UnsetType = msgspec.UNSET
    """Set once per `protocol.control.load.REPORT_NS`."""
    work: Work | msgspec.UnsetType = msgspec.UNSET
    """Unset if it has none. For display."""


class RenewLease(Control, frozen=True, kw_only=True, tag="renew-lease"):
    """Asks to renew the effect lease (`protocol.control.lease`). Answered by `LeaseRenewed`, or not at all."""

    session: int
    asked_at: int
    """A timestamp on the participant's clock."""


class PermitReport(Control, frozen=True, kw_only=True, tag="permit-report"):
    """The permits that have changed at a worker (`protocol.control.permits`). Answered by `PermitsGranted`."""

    session: int
    sent_at: int
    """A timestamp on the participant's clock."""
    complete: bool = False
    """It lists all permits, including finished ones that may still count towards a rate."""
    definitions: tuple[LimitDefinition, ...] = ()
    permits: tuple[PermitState, ...] = ()


class Activity(Control, frozen=True, kw_only=True, tag="activity"):
    """What has happened at a participant since a cut. It is sent only to a leader that has given `Triggers`."""

    session: int
    epoch: int
    """The newest cut that has not failed; 0 if there was none since the process started or rolled back."""
    changed: bool
    due: str = ""
    """Describes the trigger limit that was reached."""


class TopologyAccepted(Control, frozen=True, kw_only=True, tag="topology-accepted"):
    """All channels of this topology version can be used by this participant."""

    session: int
    version: int


class EpochProgress(Control, frozen=True, kw_only=True, tag="epoch-progress"):
    """A participant's progress in an epoch. Not replicated; used for diagnosis, live views and `AwaitMarkers`."""

    session: int
    epoch: int
    phase: str
    """The phase that it is in: ``channels`` (its state is recorded, markers are awaited), ``encode``, ``upload``,
    ``report``."""
    open_channels: tuple[str, ...] = ()
    """Sources of the channels whose marker has not come."""
    marked: tuple[str, ...] | None = None
    """In an epoch's first report: the targets that got a marker at the cut (the rest were idle). None means all."""
    open_except: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """Replaces a long `open_channels`: the channels from all members but these are open."""


class LocalReport(Control, frozen=True, kw_only=True, tag="local-report"):
    """The local snapshot of one participant is durable in the store."""

    session: int
    incarnation: int
    epoch: int
    snapshot: str
    """Digest of the local-snapshot object."""
    state_bytes: int = 0
    new_bytes: int = 0
    """Bytes written for this epoch."""
    in_flight: int = 0
    """Messages recorded on incoming channels."""
    base: int = 0
    """See `Heartbeat.base`."""
    timings: dict[str, int] = {}
    """Phase -> nanoseconds since this participant's cut (``record`` itself: duration)."""
    head: bytes = b""
    """The snapshot object itself, if it is new and small and the store is remote. Saves the leader a read."""


class EpochFailed(Control, frozen=True, kw_only=True, tag="epoch-failed"):
    """This participant cannot complete its part; the epoch aborts."""

    session: int
    incarnation: int
    epoch: int
    phase: str
    cause: str
    """A sentence with agent, key path, type or errno, whatever applies."""


Waiter: TypeAlias = Literal["", "caller", "reader"]
"""Who waits for an epoch, which therefore skips the policy's pause. A reader is a search or a total."""


class EpochRequested(Control, frozen=True, kw_only=True, tag="epoch-requested"):
    """An agent asks for an epoch."""

    session: int
    reason: str = ""
    waiter: Waiter = ""


class FullPrepared(Control, frozen=True, kw_only=True, tag="full-prepared"):
    """Confirms `PrepareFull`."""

    session: int
    epoch: int


class Restored(Control, frozen=True, kw_only=True, tag="restored"):
    """The agents placed here have loaded the epoch and have not run yet. Sent for every repeated `Restore`."""

    session: int
    incarnation: int
    state: str
    """Digest over what was loaded (I26)."""
    took_ns: int = 0


class PackDamage(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Says that a restore has failed at a pack, which other epochs may share. The ledger stores it."""

    fallback_epoch: int = 0
    """The newest epoch without that pack, or 0 if none is known."""


class RestoreFailed(Control, frozen=True, kw_only=True, tag="restore-failed"):
    """This participant cannot take its part of the epoch; nothing has been delivered to any agent."""

    session: int
    incarnation: int
    kind: str
    """``corrupt``: an object is corrupt or missing. ``unfit``: the code is incompatible with the state. ``store``: the
    store did not respond. ``entered``: this participant has already been in that incarnation.
    """
    cause: str
    """A sentence with agent, field or object."""
    damage: PackDamage | None = None


class Ingested(Control, frozen=True, kw_only=True, tag="ingested"):
    """Answer to `Ingest`. Not one of `ToCoordinator`: it goes to the client, not to the leader's machine."""

    session: int
    request: int
    code: str = ""
    """Empty if durably accepted. Otherwise an error code such as ``overloaded``, ``token-conflict``, ``bad-message``,
    ``no-agent`` or ``no-input-log``.
    """
    sentence: str = ""
    message: str = ""
    """Id of the message that it made, hex."""
    position: int = 0
    """The input's position in the participant's input log."""
    duplicate: bool = False
    """The idempotency key was already known, so the input was not processed again."""
    dead_letter: str = ""
    """If that input is a dead letter: why, and how to retry it."""
    ignored: tuple[str, ...] = ()
    """Fields of the body that the message does not have."""
    reply: bytes = b""
    """For a read-only request, which is not logged as input: its outcome, as in the response to `ReadReply`."""


class CallsAnswered(Control, frozen=True, kw_only=True, tag="calls-answered"):
    """Reports direct replies to clients that no epoch includes yet. For alerts only; not in `ToCoordinator`."""

    session: int
    calls: tuple[tuple[bytes, AnsweredCall], ...]
    """Each with the id of its message."""


class AskRevoked(Control, frozen=True, kw_only=True, tag="ask-revoked"):
    """A host that verifies tokens fetches the revocation list and reports rejections. Not in `ToCoordinator`."""

    session: int
    asked_at: int
    """A timestamp on the participant's clock."""
    stamp: int = 0
    """Version of the revocation list that the host already has."""
    refusals: Annotated[tuple[AuditEntry, ...], msgspec.Meta(max_length=2 * ROWS_MAX)] = ()


class Revoked(Control, frozen=True, kw_only=True, tag="revoked"):
    """Answer to `AskRevoked`. Not one of `ToParticipant`."""

    session: int
    asked_at: int
    stamp: int
    names: dict[str, int] | None
    """Token name -> time up to which its tokens are revoked. None if the participant's list is current."""


class Inspected(Control, frozen=True, kw_only=True, tag="inspected"):
    """Answer to `Inspect`. Not one of `ToCoordinator`, as `Ingested`."""

    session: int
    request: int
    codes: tuple[AgentCode, ...] = ()
    """Classes of the agents here, and of those that can be taken from others."""
    outputs: tuple[Outside, ...] = ()
    """Outputs that reached sinks after the epoch; the first `LISTED_MAX`."""
    outputs_count: int | None = None
    """How many; None: the sinks here cannot tell."""
    effects: tuple[Outside, ...] = ()
    effects_count: int | None = None
    notes: tuple[str, ...] = ()
    unfit: tuple[tuple[str, str], ...] | None = None
    """Agents whose state is incompatible with this code, with reasons. None if states were not decoded."""
    undecodable: tuple[tuple[str, str], ...] = ()
    """Agents with messages that wait for them and that the code here cannot decode."""
    inputs: LaterInputs | str = "it was not asked"
    """The inputs accepted after the epoch, or the reason why the log was not read."""
    lacks_input: bool = False
    """The participant would refuse the restore, because its log no longer has all input after the epoch."""


class Consulted(Control, frozen=True, kw_only=True, tag="consulted"):
    """Answer to `Consult`. Not one of `ToCoordinator`, as `Ingested`."""

    session: int
    request: int
    code: str = ""
    """Empty on success. Otherwise an error code such as ``no-effect``, ``no-question``, ``under-way``,
    ``settled-before`` or ``bad-value``.
    """
    sentence: str = ""
    problem: str | msgspec.UnsetType = msgspec.UNSET
    """See `protocol.errors.Refused`."""
    body: bytes = b""
    """JSON object, at most `CONSULT_BYTES_MAX`."""


class Leave(Control, frozen=True, kw_only=True, tag="leave"):
    """Leave without the agents being kept. It takes effect between epochs; answered by `Left`."""

    session: int


class Suspend(Control, frozen=True, kw_only=True, tag="suspend"):
    """Leave, suspending the agents: they run no more turns in this incarnation. Answered by `Left` after an epoch."""

    session: int
    incarnation: int
    holds_messages: bool
    """It may hold messages for agents without a host. They are kept even if it has no agents."""
    need_ledger: tuple[str, ...] | None = None
    """See `SuspendedPart.need_ledger`."""
    bound: Shards = NO_SHARDS
    """See `SuspendedPart.bound`."""


class Release(Control, frozen=True, kw_only=True, tag="release"):
    """Hand these stopped shards over to other hosts. Repeated until a topology shows them as released."""

    session: int
    topology: int
    shards: Shards
    shared_ledger: bool
    """Their steps are in an effect ledger that all hosts have. If not, none of their agents needs the one here."""


class ResumeReady(Control, frozen=True, kw_only=True, tag="resume-ready"):
    """Answer to `Resume`, each time that it comes."""

    session: int
    ticket: str
    failure: str = ""
    """Why the agents cannot be loaded; "": they are loaded."""
    declined: bool = False
    """Despite the failure, it would accept a command with `Resume.last_resort`."""


class StandInFailed(Control, frozen=True, kw_only=True, tag="stand-in-failed"):
    """Answer to `StandIn` if the recovery worker exited without obtaining a session."""

    session: int
    participant: str
    lost: int
    cause: str
    final: bool
    """It would fail again at this host."""
    unfit: bool = False
    """The reason is the host's code."""


class RuleAnswered(Control, frozen=True, kw_only=True, tag="rule-answered"):
    """Answer to `AskRule`."""

    session: int
    rule: str
    epoch: int
    state: VerdictState
    says: str = ""


class AskCallbacks(Control, frozen=True, kw_only=True, tag="ask-callbacks"):
    """Asks the leader to send `DialPeer` to these sessions, whose addresses the sender may be unable to reach."""

    session: int
    peer_sessions: tuple[int, ...]


class UsedKinds(Control, frozen=True, kw_only=True, tag="used-kinds"):
    """The answer to `AskUsedKinds`."""

    session: int
    request: int
    kinds: tuple[str, ...]


class PeerReached(Control, frozen=True, kw_only=True, tag="peer-reached"):
    """The answer to `ReachPeer`."""

    session: int
    peer: str
    address: str
    problem: str = ""
    """Why the address has not answered; empty if it has."""


class AskTasks(Control, frozen=True, kw_only=True, tag="ask-tasks"):
    """Requests about tasks. Each gets a `TaskAnswered`, unless it is withdrawn or the connection is lost."""

    session: int
    requests: tuple[TaskRequest, ...] = ()
    withdrawn: tuple[int, ...] = ()


class StreamBroken(Control, frozen=True, kw_only=True, tag="stream-broken"):
    """A peer that resumed from its log is missing items it had acknowledged: its disk lost synced data.

    Only a rollback helps. The message is repeated after each `Registered` as long as that session is a member.
    """

    session: int
    peer: str
    peer_session: int
    cause: str


# --- coordinator to participant -------------------------------------------------------------------------------------


class Registered(Control, frozen=True, kw_only=True, tag="registered"):
    """Answer to `Register`."""

    term: int
    session: int
    incarnation: int
    lease_ns: int
    newest_epoch: int = 0
    """Highest epoch ever started: older markers are stale."""
    aborted_through: int = 0
    """Every epoch up to this number has ended."""
    durability: str = "epoch"
    """The cluster's durability: ``epoch`` or ``turn``."""
    line: int = 0
    """The session's lineage (`protocol.channels.resumption`); 0 if it starts a new one."""
    ancestry: Ancestry = Ancestry(incarnation=1)
    before: str = ""
    """Boot id of the previous process with this participant id; empty if none or unknown to this leader."""
    returns: bool = False
    """An earlier process ran these agents. If this one joins without a rollback, they restart with the same ids."""
    written: Written = NOTHING_WRITTEN
    """What its folder must hold, as far as the leader knows."""
    was_lost: bool = False
    """The previous session did not shut down gracefully."""
    triggers: Triggers | None = None
    """None: the leader wants no `Activity`."""
    lease_rule: LeaseRule = "none"
    history: bool = False
    """Whether the cluster keeps a history."""
    clearance: Clearance | None = None
    """As in `OutputsCleared`."""
    gaps: Gaps = NO_GAPS
    catalogs: tuple[CatalogStatus, ...] = ()
    """As in `CatalogsChanged`."""
    tasks: dict[str, TaskControl] | msgspec.UnsetType = msgspec.UNSET
    """All paused and cancelled tasks, by token."""
    brief_lease: bool | msgspec.UnsetType = msgspec.UNSET
    """The effect leases of this cluster last `BRIEF_EFFECT_LEASE_NS`."""


class GapsChanged(Control, frozen=True, kw_only=True, tag="gaps-changed"):
    """A gap was opened or closed."""

    term: int
    session: int
    gaps: Gaps


class CatalogsChanged(Control, frozen=True, kw_only=True, tag="catalogs-changed"):
    """A version of the application has gained its first live worker, or lost its last."""

    term: int
    session: int
    catalogs: tuple[CatalogStatus, ...]
    """Oldest first."""


class TasksChanged(Control, frozen=True, kw_only=True, tag="tasks-changed"):
    """Changes of `Registered.tasks`. None removes an entry."""

    term: int
    session: int
    changes: dict[str, TaskControl | None]


class DialPeer(Control, frozen=True, kw_only=True, tag="dial-peer"):
    """A forwarded `AskCallbacks`: `peer` is waiting for the receiver to connect to it."""

    peer: str


class ReachPeer(Control, frozen=True, kw_only=True, tag="reach-peer"):
    """Asks a member to reach a participant that wants to join, at its address or through the broker."""

    peer: str
    address: str


class AskUsedKinds(Control, frozen=True, kw_only=True, tag="ask-used-kinds"):
    """Asks a participant which kinds of its agents have done anything, because a newcomer may have renamed one."""

    request: int


class HandOver(Control, frozen=True, kw_only=True, tag="hand-over"):
    """Asks a drained member to leave and join again, so that its named agents move to other hosts."""

    session: int


class TaskAnswered(Control, frozen=True, kw_only=True, tag="task-answered"):
    """The response to one request of `AskTasks`: a `TaskStatus` as JSON, or an error."""

    session: int
    request: int
    status: bytes = b""
    code: str = ""
    sentence: str = ""


class OutputsCleared(Control, frozen=True, kw_only=True, tag="outputs-cleared"):
    """The output clearance has changed. Sent before each commit that it affects."""

    term: int
    session: int
    clearance: Clearance | None
    """None: no rule holds outputs back."""


class AskRule(Control, frozen=True, kw_only=True, tag="ask-rule"):
    """Evaluate a user-defined rule on a committed epoch. Answered by `RuleAnswered`."""

    term: int
    session: int
    rule: str
    epoch: int
    manifest: str
    """Its digest."""


class LeaseRenewed(Control, frozen=True, kw_only=True, tag="lease-renewed"):
    """The session is live."""

    term: int
    session: int
    asked_at: int | None
    """Echoed from `RenewLease`. None for an unsolicited message that only changes the rule."""
    lease_rule: LeaseRule


class PermitsGranted(Control, frozen=True, kw_only=True, tag="permits-granted"):
    """The leader's decisions on permits, by their ids. It also renews the worker's lease on them."""

    term: int
    session: int
    sent_at: int | None
    """Echoed from the last `PermitReport`. None asks for a first one."""
    granted: tuple[int, ...] = ()
    recalled: tuple[int, ...] = ()
    refused: dict[int, str] = {}
    """Those that can never be granted, with the reasons."""
    remember_ns: int = 0
    """For how long after its start a permit may count towards a rate."""
    resumed: tuple[str, ...] = ()
    """The limits whose ``Retry-After`` an operator has just ended."""


class NewMember(msgspec.Struct, frozen=True, kw_only=True):
    """A lost member that may not have created its turn log yet. Its recovery worker or next process creates it."""

    member: Member
    ancestry: Ancestry
    restored: bool
    """It has become a member by a rollback."""
    boot_id: str | msgspec.UnsetType = msgspec.UNSET
    """Its process. Only a folder that lists this one can show that no log was begun."""
    returns: bool | msgspec.UnsetType = msgspec.UNSET
    """It has joined with fresh agents, whose work an earlier process may have begun (`Registered.returns`)."""


class RegisterRefused(Control, frozen=True, kw_only=True, tag="register-refused"):
    """Answer to `Register`; the connection is closed.

    Codes: ``id-taken``, ``wrong-cluster``, ``wrong-version``, ``bad-name``, ``agent-taken``, ``fenced``,
    ``not-leader``, ``full`` (for now), ``too-many`` (forever), ``dry-run``, ``durability``, ``left``,
    ``renamed-kind``.
    """

    code: str
    sentence: str
    leader: str = ""
    """``http://host:port`` of the leader, with ``not-leader``."""
    new: NewMember | msgspec.UnsetType = msgspec.UNSET
    """With ``full``: the last process may have died before it began its turn log. Begin that, and register again."""


class MemberDelta(msgspec.Struct, frozen=True, array_like=True):
    """Marks a command whose `members` are only the new and changed ones (`protocol.control.member_deltas`)."""

    base: int
    """The topology version of the previous member list on this connection."""
    removed: tuple[str, ...]


class TopologyChanged(Control, frozen=True, kw_only=True, tag="topology-changed"):
    """A new topology, between epochs; answered by `TopologyAccepted`."""

    term: int
    session: int
    incarnation: int
    version: int
    members: tuple[Member, ...]
    suspended: tuple[str, ...] = ()
    """Agents that wait for a host since theirs has left."""
    kinds: tuple[str, ...] = ()
    """Kinds of agents that may come: participants take them, or have hosted them. Messages to them are not refused."""
    suspended_shards: Shards = NO_SHARDS
    renewed: Shards = NO_SHARDS
    """Shards whose agents were once abandoned. A new agent there may reuse an earlier agent's name."""
    state_versions: dict[str, int] = {}
    """Kind -> the highest state version among the members that stay, if it is above 1."""
    delta: MemberDelta | msgspec.UnsetType = msgspec.UNSET
    """Set only on the wire."""


class Restore(Control, frozen=True, kw_only=True, tag="restore"):
    """Load an epoch, enter this incarnation, and wait for its `TopologyChanged` before running.

    Answered by `Restored` or `RestoreFailed`, each time that it comes.
    """

    term: int
    session: int
    incarnation: int
    epoch: int
    """0: from the start, fresh agents."""
    manifest: str
    """Digest of the epoch's manifest; "" for epoch 0."""
    newest_epoch: int
    """Highest epoch ever started: older markers are stale."""
    elapsed_ns: int
    """From the start of the epoch to this command: timers that were due meanwhile are overdue."""
    version: int
    """Topology of the incarnation."""
    members: tuple[Member, ...]
    """Its members, with the agents placed on each."""
    renames: tuple[tuple[str, str], ...] = ()
    """Agents restored under a new name, as (old name, new name); see `protocol.restore.renames`."""
    ancestry: Ancestry = Ancestry(incarnation=1)
    elsewhere: dict[str, tuple[str, ...]] = {}
    """Participant -> agents that have run there since the epoch, and that are placed on this one now
    (`protocol.restore.former_hosts`)."""
    returns: bool = False
    """An earlier process of this participant was lost, so its agents may have run before."""
    suspended: tuple[SuspendedPart, ...] = ()
    """What stays suspended in this incarnation."""
    ages: dict[int, int] = {}
    """Earlier epochs with which agents were suspended -> ns from their start to that of the restored epoch."""
    stays: tuple[Stay, ...] = ()
    """Former hosts on which shards have run since the epoch."""
    note: bool | msgspec.UnsetType = msgspec.UNSET
    """Persist this command next to the log before answering it (see `NewMember`)."""
    delta: MemberDelta | msgspec.UnsetType = msgspec.UNSET
    """Set only on the wire."""


class Resume(Control, frozen=True, kw_only=True, tag="resume"):
    """Load suspended agents, and run them once a topology has this ticket. Answered by `ResumeReady`."""

    term: int
    session: int
    incarnation: int
    ticket: str
    """Identifies this command."""
    part: SuspendedPart
    """Without a snapshot: the agents are new (`coordinator.leader.handovers`)."""
    agents: tuple[str, ...]
    """The part's agents that this member should load."""
    shards: Shards = NO_SHARDS
    elapsed_ns: int
    """From the start of the part's epoch to this command."""
    ancestry: Ancestry
    last_resort: bool = False
    """No other host is left to try, so on-demand agents that the member cannot run are to be carried as bytes."""


class StandIn(Control, frozen=True, kw_only=True, tag="stand-in"):
    """Start a recovery worker (`coordinator.leader.recovery_workers`). Idempotent.

    It resumes from a lost participant's log under that participant's id, and then shuts down gracefully.
    """

    term: int
    session: int
    participant: str
    lost: int
    """Its last session."""
    agents: tuple[str, ...]
    hosts: tuple[str, ...]
    targets: tuple[str, ...] | None
    """What to register with."""
    newest: int = 0
    """The cluster's newest session. After `cleancut recover`, the log may belong to a session between `lost` and this
    one that is missing from the ledger.
    """
    new: NewMember | msgspec.UnsetType = msgspec.UNSET


class Ingest(Control, frozen=True, kw_only=True, tag="ingest"):
    """External input forwarded from the coordinators' API. Answered by `Ingested`. Not in `ToParticipant`."""

    session: int
    request: int
    """Unique on this connection."""
    agent: str
    name: str
    """Registered name of the message's type. `protocol.calls.CANCEL_TYPE`: this cancels the input with `token`, or else
    the current turn. `Ingested.message` is then the one that was hit."""
    version: int = 0
    """Registered version; 0: the newest that the participant knows."""
    body: bytes
    """JSON."""
    token: str = ""
    """The idempotency key; empty if none."""
    call: bool = False
    """The agent is to keep its reply."""
    when_busy: Literal["wait", "cancel", "refuse"] = "wait"
    encoded: bool = False
    """The body is msgpack, as a participant has encoded it."""
    read: bool = False
    """Refuse it with ``not-a-read`` unless its handler is read-only."""
    headers: tuple[tuple[str, str], ...] = ()
    only: str = ""
    """For a cancellation: the id of the message that a preview has shown. No other one is hit."""


class Inspect(Control, frozen=True, kw_only=True, tag="inspect"):
    """Preview a restore of this epoch, changing nothing. Answered by `Inspected`. Not in `ToParticipant`."""

    session: int
    request: int
    """Unique on this connection, over `Ingest`, `Inspect` and `Consult`."""
    epoch: int
    agents: tuple[str, ...] = ()
    """The agents whose state this participant should decode, because it hosts them or would receive them."""
    shards: Shards = NO_SHARDS
    """The same for on-demand agents."""
    samples: bool = False
    """Of the agents in sleeper files, only samples are decoded."""
    left_out: tuple[LeftOut, ...] | None = None
    """If set, report only the inputs after the epoch, and which of them these rules exclude."""
    input_only: bool = False
    """Only `Inspected.lacks_input` is wanted."""
    log_of: str = ""
    """With `left_out`: read the log that this other participant has in the same database."""
    incarnation: int = 0
    """That of the epoch. The steps of earlier ones came before it, even if no turn of its past has committed them."""


class Consult(Control, frozen=True, kw_only=True, tag="consult"):
    """An operator's query or decision on steps, questions or turns.

    Answered by `Consulted`. Not in `ToParticipant`.
    """

    session: int
    request: int
    what: ConsultRequest | ReadReply | ReadStreams
    exact_integers: bool | msgspec.UnsetType = msgspec.UNSET
    """See `protocol.values.exact_integers`."""


class PrepareFull(Control, frozen=True, kw_only=True, tag="prepare-full"):
    """The epoch with this number has not started yet, and must refer to no older object."""

    term: int
    session: int
    epoch: int


class CheckObjects(Control, frozen=True, kw_only=True, tag="check-objects"):
    """The store is damaged. Check the stored objects, and write again what is still in memory."""

    term: int
    session: int
    packs: tuple[str, ...] = ()
    """The digests of some packs that are known to be damaged."""


class StartEpoch(Control, frozen=True, kw_only=True, tag="start-epoch"):
    """Start an epoch. Idempotent."""

    term: int
    session: int
    incarnation: int
    epoch: int
    topology: int
    deadline_ns: int
    """From receipt; a participant gives up by itself after this long without news."""
    started_at: int = 0
    """`Manifest.started_at`."""
    triggers: Triggers | None = None
    """As in `Registered`. A change of the policy comes with the next epoch."""
    history: bool = False
    """As in `Registered`."""
    defer_markers: bool = False
    """Idle channels need no marker, because this leader will send `AwaitMarkers`
    (`protocol.snapshot.idle_channels`)."""


class AwaitMarkers(Control, frozen=True, kw_only=True, tag="await-markers"):
    """Only these members have to send a marker. The channels from the others were idle at their cuts. Idempotent."""

    term: int
    session: int
    epoch: int
    sources: tuple[str, ...]


class AbortEpoch(Control, frozen=True, kw_only=True, tag="abort-epoch"):
    """The epoch has ended without a manifest. Idempotent."""

    term: int
    session: int
    epoch: int
    reason: str
    ended_through: int = 0
    """Every epoch up to this number has ended (low-water mark)."""


class EpochSealed(Control, frozen=True, kw_only=True, tag="epoch-sealed"):
    """The epoch is sealed and about to commit. It can now abort only if its manifest cannot be rebuilt."""

    term: int
    session: int
    epoch: int


class EpochCommitted(Control, frozen=True, kw_only=True, tag="epoch-committed"):
    """The manifest is durable and `commit` is in the ledger."""

    term: int
    session: int
    epoch: int
    manifest: str
    """Digest of the manifest."""
    ended_through: int = 0
    kept: tuple[int, ...] = ()
    """Epochs that are savepoints, sorted. Input that a restore of them needs is kept as long as there is room."""
    horizon: int | None = None
    """All retained epochs descend from this one, so nothing before its cut can be replayed. None: retention is off."""


class ReportRefused(Control, frozen=True, kw_only=True, tag="report-refused"):
    """The report came too late, or from another session; its data may be discarded."""

    term: int
    session: int
    epoch: int
    reason: str


class Left(Control, frozen=True, kw_only=True, tag="left"):
    """The member is out of the topology; it may close its channels and end."""

    term: int
    session: int


class Fenced(Control, frozen=True, kw_only=True, tag="fenced"):
    """This session has ended (lost lease, newer session): the participant must stop."""

    term: int
    session: int
    reason: str


class Coordinators(Control, frozen=True, kw_only=True, tag="coordinators"):
    """The APIs of all coordinators, once one was added or removed. The participant's settings may name none of them."""

    urls: tuple[str, ...]


ToCoordinator: TypeAlias = (
    Register
    | Heartbeat
    | RenewLease
    | PermitReport
    | Activity
    | TopologyAccepted
    | EpochProgress
    | LocalReport
    | EpochFailed
    | EpochRequested
    | FullPrepared
    | Restored
    | RestoreFailed
    | Leave
    | Suspend
    | Release
    | ResumeReady
    | StandInFailed
    | StreamBroken
    | RuleAnswered
    | PeerReached
    | UsedKinds
)
ToParticipant: TypeAlias = (
    Registered
    | RegisterRefused
    | LeaseRenewed
    | TopologyChanged
    | Restore
    | Resume
    | StartEpoch
    | AwaitMarkers
    | AbortEpoch
    | EpochSealed
    | EpochCommitted
    | ReportRefused
    | Left
    | Fenced
)

FromParticipant: TypeAlias = (
    ToCoordinator | Ingested | Inspected | Consulted | CallsAnswered | AskTasks | AskRevoked | AskCallbacks
)
"""Every message that a participant sends."""
FromLeader: TypeAlias = (
    ToParticipant
    | PermitsGranted
    | StandIn
    | PrepareFull
    | CheckObjects
    | AskRule
    | OutputsCleared
    | GapsChanged
    | CatalogsChanged
    | TasksChanged
    | ReachPeer
    | AskUsedKinds
    | HandOver
)
"""What the leader's machine sends. A participant's machine gets only `ToParticipant`."""
FromCoordinator: TypeAlias = FromLeader | Ingest | Inspect | Consult | Revoked | TaskAnswered | DialPeer | Coordinators
"""All that a participant is sent."""

_encoder = msgspec.msgpack.Encoder()
_decoder: Callable[[object], msgspec.msgpack.Decoder[Any]] = cache(msgspec.msgpack.Decoder)
"""Decoders are built lazily: each takes a millisecond, and a process needs only one of the two."""


def encode_control(message: FromParticipant | FromCoordinator) -> bytes:
    """One control message as bytes."""
    return _encoder.encode(message)


def decode_from_participant(data: bytes) -> FromParticipant:
    """What came from a participant.

    Raises:
        MalformedFrame: Anything but one of `FromParticipant` within `CONTROL_BYTES_MAX`.
    """
    message: FromParticipant = _decode(FromParticipant, data)
    return message


def decode_from_coordinator(data: bytes) -> FromCoordinator:
    """What came from a coordinator.

    Raises:
        MalformedFrame: Anything but one of `FromCoordinator` within `CONTROL_BYTES_MAX`.
    """
    message: FromCoordinator = _decode(FromCoordinator, data)
    return message


def _decode(kinds: object, data: bytes) -> Any:  # noqa: ANN401 - one of these kinds
    _check_size(data)
    try:
        return _decoder(kinds).decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise MalformedFrame(f"control message of {len(data)} bytes: {printable(error)}") from None


def _check_size(data: bytes) -> None:
    if len(data) > CONTROL_BYTES_MAX:
        raise MalformedFrame(f"control message of {len(data)} bytes; the limit is {CONTROL_BYTES_MAX}")
