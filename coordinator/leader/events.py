"""The events that the leader's machine takes, and the effects that it returns.

The driver (asyncio in production, the simulator, a test) feeds one event at a time into `Leader.step` and carries out
the effects from left to right. No effect waits for another.

What the driver owes the machine:

* every entry applied by this replica's ledger is a `CommandApplied`, own or not, before the next event;
* `CommandRefused` only if the attempt certainly did not get into the log. If that is not known, it is `CommandAmbiguous`.
  After both the machine proposes again with the same id, which the ledger applies once;
* `AssembleCut`, `StoreManifest`, `ForsakeManifest`, `RaiseFence`, `ReadEpoch`, `RunJob` and `Probe` are each answered by exactly one of their events, also
  after a failure;
* one `TimerFired` at or after the instant of the newest `SetTimer`. An earlier one does no harm;
* a connection number is never used again; sending to a closed connection and closing it again do nothing.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal, TypeAlias

from protocol.epochs.manifest import ManifestMember
from protocol.members import Member
from protocol.plain import Plain
from protocol.shards import Shards

if TYPE_CHECKING:
    from collections.abc import Mapping

    from coordinator.leader.ages import Spacing
    from coordinator.leader.collector_jobs import Job, Outcome
    from coordinator.ledger import Command, CommandId, Result
    from coordinator.ledger.commands import (
        CloseGapCommand,
        ForgetRuleCommand,
        GrantCommand,
        LetGoCommand,
        ReadmitCommand,
        RevokeCommand,
    )
    from coordinator.policy import PolicySettings
    from coordinator.retention import Retention
    from protocol.control.messages import FromLeader, ToCoordinator
    from protocol.ids import Instant


@dataclass(frozen=True, slots=True, kw_only=True)
class AssemblyRequest:
    """All that the manifest depends on, except for the objects. It follows from the ledger alone."""

    cluster: str
    epoch: int
    incarnation: int
    started_at: int
    """Wall clock, ns, from the start entry."""
    policy: str
    """Why it was started."""
    previous: str
    """Manifest of the epoch sealed before; "" for the first."""
    topology: int
    members: tuple[Member, ...]
    """Of the topology version that the start entry fixed, by id."""
    snapshots: tuple[tuple[str, str], ...]
    """(participant, digest of its local-snapshot object), by participant."""
    identity: str = ""
    """Of the cluster."""
    suspended: tuple[ManifestMember, ...] = ()
    """Rows of suspended agents. Their objects are among `snapshots`."""
    unchanged: bool = False
    """The newest committed epoch has the same local snapshots."""
    sealed: str = ""
    """Digest of the manifest, if the epoch is sealed. It tells whether that has its members in a table."""


# --- events ---------------------------------------------------------------------------------------------------------


class BecameLeader(Plain, frozen=True, kw_only=True):
    """The group made this coordinator its leader, and its ledger has all entries of earlier terms."""

    term: int


class LostLeadership(Plain, frozen=True, kw_only=True):
    """Another coordinator leads, or nobody does."""

    leader: str = ""
    """Where participants find the leader, ``http://host:port``; "" if not known."""


class LeaderKnown(Plain, frozen=True, kw_only=True):
    """Where participants find the leader; for a machine that does not lead."""

    leader: str


class CommandApplied(Plain, frozen=True, kw_only=True):
    """This replica's ledger applied an entry."""

    id: CommandId
    result: Result
    wall: int = 0
    """Wall clock, ns."""
    old: bool = False
    """The entry was in the log before this process started, so it has not happened just now."""


class CommandRefused(Plain, frozen=True, kw_only=True):
    """A proposal certainly did not get into the log."""

    id: CommandId
    reason: str = ""


class CommandAmbiguous(Plain, frozen=True, kw_only=True):
    """Whether a proposal got into the log is unknown."""

    id: CommandId
    reason: str = ""


class ParticipantConnected(Plain, frozen=True, kw_only=True):
    """A control connection with a participant's token is open."""

    connection: int


class MessageArrived(Plain, frozen=True, kw_only=True):
    """A message on a control connection."""

    connection: int
    message: ToCoordinator


class ParticipantBusy(Plain, frozen=True, kw_only=True):
    """A watchdog says that the process of this session runs, while user code holds its event loop."""

    session: int


class Disconnected(Plain, frozen=True, kw_only=True):
    """A control connection is gone, whoever closed it."""

    connection: int
    reason: str = ""


class Probed(Plain, frozen=True, kw_only=True):
    """What became of an attempt to connect to a participant's own address; answer to `Probe`."""

    session: int
    address: str
    found: Literal["listens", "refuses", ""]
    """``listens``: a process took the connection. ``refuses``: the machine answered that no process listens. "": everything else,
    above all no answer."""
    request: bool = False
    """As in the `Probe`."""


class ProcessEnded(Plain, frozen=True, kw_only=True):
    """The driver knows for certain that a session's process has ended, so the leader need not wait for the lease."""

    session: int
    cause: str


class LeaderLapsed(Plain, frozen=True, kw_only=True):
    """The last leader has let its lease run out while the database answered (`coordinator.vigil`)."""

    silent: str
    """The participant in its process."""


class CutAssembled(Plain, frozen=True, kw_only=True):
    """The cut of an epoch passed the check; answer to `AssembleCut`."""

    epoch: int
    previous: str
    """As in the request."""
    manifest: bytes
    digest: str
    took_ns: int = 0
    table: bytes = b""
    """See `StoreManifest`."""
    objects: Mapping[str, bytes] = {}
    """By digest: the heads of this cut, and the member table if it is in the store. Empty unless the store is distant."""
    sessions: frozenset[int] = frozenset()
    """Of the members. Empty likewise."""


class CutRefused(Plain, frozen=True, kw_only=True):
    """The cut breaks P1, or an object is wrong; answer to `AssembleCut`. Another attempt would give the same."""

    epoch: int
    participant: str
    """Participant whose object is wrong."""
    cause: str
    """Names the first violation: channel, counts, message."""


class SnapshotsUnreadable(Plain, frozen=True, kw_only=True):
    """The store did not return an object; answer to `AssembleCut`. Another attempt may succeed."""

    epoch: int
    participant: str
    cause: str
    """With errno and key."""
    gone: bool = False
    """The store answers, and there is no such object."""


class ManifestStored(Plain, frozen=True, kw_only=True):
    """These bytes are durable under the epoch's key; answer to `StoreManifest`, and to a `ForsakeManifest` that found them."""

    epoch: int
    digest: str
    took_ns: int = 0


class ManifestFailed(Plain, frozen=True, kw_only=True):
    """The manifest could not be stored, or its key could not be taken; answer to `StoreManifest` and `ForsakeManifest`."""

    epoch: int
    cause: str


class ManifestRefused(Plain, frozen=True, kw_only=True):
    """Another, undamaged object lies under the epoch's key; answer to `StoreManifest`. Another attempt cannot succeed."""

    epoch: int
    cause: str


class ManifestForsaken(Plain, frozen=True, kw_only=True):
    """The epoch's key is taken for good: no manifest of it will ever be there; answer to `ForsakeManifest`."""

    epoch: int
    digest: str
    """Of the manifest that was sealed."""


class TimerFired(Plain, frozen=True, kw_only=True):
    """The instant of the newest `SetTimer` has come."""


class EpochTriggered(Plain, frozen=True, kw_only=True):
    """Somebody asks for an epoch; answered by `Answer`."""

    request: str
    reason: str = ""
    patience_ns: int = 0
    """So long it waits for an open epoch, for the pause, and for participants that join or leave, before it is refused."""


class AbortRequested(Plain, frozen=True, kw_only=True):
    """An operator wants an epoch to end; answered by `Answer`."""

    request: str
    epoch: int
    reason: str = ""


class PolicyChanged(Plain, frozen=True, kw_only=True):
    """An operator wants another policy; answered by `Answer`."""

    request: str
    policy: PolicySettings


class FenceRaised(Plain, frozen=True, kw_only=True):
    """This store or sink refuses everything older than the incarnation, durably; answer to `RaiseFence`."""

    fence: str
    incarnation: int


class FenceFailed(Plain, frozen=True, kw_only=True):
    """The store or sink did not acknowledge the incarnation; answer to `RaiseFence`. Another attempt may succeed."""

    fence: str
    incarnation: int
    cause: str


class EpochRead(Plain, frozen=True, kw_only=True):
    """The manifest of a committed epoch was read, and has the digest that the ledger names; answer to `ReadEpoch`."""

    epoch: int
    agents: Mapping[str, str]
    """Agent -> participant that had it."""
    shards: tuple[tuple[str, Shards], ...] = ()
    """Participants with the shards that they had."""


class EpochUnreadable(Plain, frozen=True, kw_only=True):
    """The manifest could not be read; answer to `ReadEpoch`."""

    epoch: int
    final: bool
    """It is corrupt or gone, so another attempt cannot succeed."""
    cause: str


class RestoreRequested(Plain, frozen=True, kw_only=True):
    """An operator wants to restore the cluster from an epoch; answered by `Answer`."""

    request: str
    epoch: int | None
    """None: the newest; 0: the start."""
    reason: str = ""
    moves: tuple[tuple[str, str], ...] = ()
    """(agent, participant): agents that move to another host with the rollback."""
    renames: tuple[tuple[str, str], ...] = ()
    """(agent of the epoch, its name from then on)."""
    allow_unclaimed: bool = False
    """Give up agents that nobody takes, instead of refusing the request."""
    leave_out: tuple[str, ...] | None = None
    """See `protocol.restore.ancestry.LeftOut.named`; None: no input is left out."""
    deferred: bool = False
    """See `RollbackCommand.deferred`."""


class PinRequested(Plain, frozen=True, kw_only=True):
    """An operator names an epoch, so that it is kept; answered by `Answer`."""

    request: str
    epoch: int
    name: str


class UnpinRequested(Plain, frozen=True, kw_only=True):
    """An operator removes a name; answered by `Answer`."""

    request: str
    name: str


class CommandRequested(Plain, frozen=True, kw_only=True):
    """An operator decides about a named token or a rule; answered by `Answer`."""

    request: str
    command: GrantCommand | RevokeCommand | LetGoCommand | ForgetRuleCommand | CloseGapCommand


class ForgetRequested(Plain, frozen=True, kw_only=True):
    """An operator takes a participant off the lists; answered by `Answer`."""

    request: str
    participant: str


class ReadmitRequested(Plain, frozen=True, kw_only=True):
    """An operator restores an epoch of a store that was put back from a backup; answered by `Answer`."""

    request: str
    command: ReadmitCommand


class RetentionChanged(Plain, frozen=True, kw_only=True):
    """An operator wants other rules of retention; answered by `Answer`."""

    request: str
    rules: Retention


class CollectRequested(Plain, frozen=True, kw_only=True):
    """An operator wants a round of the collector; answered by `Answer`."""

    request: str
    dry_run: bool = False
    rules: Retention | None = None
    """Only for a dry run: in place of the cluster's."""
    thorough: bool = False
    """Repack each pack that has any dead chunk."""
    give_up: frozenset[int] = frozenset()
    """Epochs that go whatever the rules say."""


class JobEnded(Plain, frozen=True, kw_only=True):
    """Answer to `RunJob`."""

    number: int
    outcome: Outcome


Event: TypeAlias = (
    BecameLeader
    | LostLeadership
    | LeaderKnown
    | LeaderLapsed
    | CommandApplied
    | CommandRefused
    | CommandAmbiguous
    | ParticipantConnected
    | MessageArrived
    | ParticipantBusy
    | Disconnected
    | Probed
    | ProcessEnded
    | CutAssembled
    | CutRefused
    | SnapshotsUnreadable
    | ManifestStored
    | ManifestFailed
    | ManifestRefused
    | ManifestForsaken
    | TimerFired
    | EpochTriggered
    | AbortRequested
    | PolicyChanged
    | FenceRaised
    | FenceFailed
    | EpochRead
    | EpochUnreadable
    | RestoreRequested
    | PinRequested
    | UnpinRequested
    | CommandRequested
    | ForgetRequested
    | ReadmitRequested
    | RetentionChanged
    | CollectRequested
    | JobEnded
)

# --- effects --------------------------------------------------------------------------------------------------------


class Propose(Plain, frozen=True, kw_only=True):
    """Put a command into the log: `encode_command(command, at=effect.at(wall clock))`, then submit."""

    command: Command
    spacing: Spacing | None = None

    def at(self, wall: int) -> int:
        """The time to put into the entry, given the wall clock."""
        return wall if self.spacing is None else self.spacing.at(wall)


class KeepAges(Plain, frozen=True, kw_only=True):
    """Keep these notes (`coordinator.leader.ages`) for the next process, for as long as the machine is up."""

    since: Mapping[str, int]


class Send(Plain, frozen=True, kw_only=True):
    """Send a message; dropped if the connection is gone."""

    connection: int
    message: FromLeader


class CloseConnection(Plain, frozen=True, kw_only=True):
    """Close the connection after everything that was sent on it has left."""

    connection: int
    reason: str


class Probe(Plain, frozen=True, kw_only=True):
    """Connect to the address under which a participant takes its peers' connections, say nothing, and hang up."""

    session: int
    """Of the participant."""
    address: str
    request: bool = False
    """Send a request instead of saying nothing. Then only an answer to it counts as ``listens``."""


class AssembleCut(Plain, frozen=True, kw_only=True):
    """Read the objects that the request names and give them to `assemble`, away from the loop."""

    epoch: int
    request: AssemblyRequest
    at_hand: Mapping[str, bytes] = {}
    """Objects that need not be read, by digest (`coordinator.leader.known_objects`)."""


class StoreManifest(Plain, frozen=True, kw_only=True):
    """Create the manifest's object. It is a success, too, if the same bytes are there already."""

    epoch: int
    manifest: bytes
    digest: str
    table: bytes = b""
    """The member table, to be made durable first. Empty: there is none, or it is."""


class ForsakeManifest(Plain, frozen=True, kw_only=True):
    """Take the key of a sealed epoch's manifest for good, unless the manifest is there already."""

    epoch: int
    digest: str
    """Of the manifest that was sealed."""
    request: AssemblyRequest
    """What the manifest was made from."""


class RaiseFence(Plain, frozen=True, kw_only=True):
    """Make a store or sink refuse everything older than this incarnation, durably. Idempotent."""

    fence: str
    incarnation: int
    epoch: int
    """Epoch that the incarnation begins from."""


class ReadEpoch(Plain, frozen=True, kw_only=True):
    """Read the manifest of a committed epoch and compare it with the digest."""

    epoch: int
    manifest: str
    members: tuple[Member, ...] = ()
    """Of now. Where one had the same agents then, less is read."""


class SetTimer(Plain, frozen=True, kw_only=True):
    """Send `TimerFired` at this instant. This replaces the last timer."""

    at: Instant


class Answer(Plain, frozen=True, kw_only=True):
    """Answer to a request: a result as the ledger gives them.

    Codes beside the ledger's: ``not-placed`` (agents without a host), ``not-leader``, ``not-ready`` (sentence says who is waited for), ``too-soon`` (minimum
    pause), ``busy``, ``unknown-outcome`` (leadership was lost on the way: look before asking again).
    """

    request: str
    result: Result


class RunJob(Plain, frozen=True, kw_only=True):
    """Do a job of the collector in the store, where no epoch waits for it."""

    number: int
    job: Job


class RoundEnded(Plain, frozen=True, kw_only=True):
    """Tell people what a round of the collector did."""

    result: Result
    again: bool
    """It has failed, and so had the round before."""


Effect: TypeAlias = (
    Propose
    | Send
    | CloseConnection
    | Probe
    | AssembleCut
    | StoreManifest
    | ForsakeManifest
    | RaiseFence
    | ReadEpoch
    | SetTimer
    | Answer
    | KeepAges
    | RunJob
    | RoundEnded
)
