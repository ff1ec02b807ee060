"""Events that enter a participant's machine, and effects that it orders.

Events are named in the past tense, effects as orders.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeAlias

import msgspec

from protocol.plain import Plain
from protocol.shards import NO_SHARDS, Shards

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from protocol.channels.frames import FrameHeader
    from protocol.control.messages import Restore, Resume, ToCoordinator, ToParticipant
    from protocol.envelope import Envelope
    from protocol.epochs.manifest import IncomingCut, OutgoingCut
    from protocol.ids import Epoch, Incarnation, ParticipantId, Session, TopologyVersion
    from protocol.snapshot.topology import Topology

Delivery: TypeAlias = "tuple[Envelope, bytes]"
"""A message's envelope, decoded and encoded. Both are passed on together, so that neither is made twice."""


# --- events: the message path -----------------------------------------------------------------------------------------


class TurnCommitted(Plain, frozen=True):
    """The messages that a turn sent, in order. The turn's changes of state took effect at the same moment.

    Messages of several turns may come together, if no other event came between these turns.
    """

    sends: Sequence[Delivery]


class MessageIngested(Plain, frozen=True):
    """A message from outside, to an agent anywhere."""

    message: Delivery


class FrameArrived(Plain, frozen=True):
    """A frame whose MAC has been verified."""

    header: FrameHeader
    body: bytes


# --- events: the rest -------------------------------------------------------------------------------------------------


class ControlArrived(Plain, frozen=True, kw_only=True):
    """A message of the coordinators.

    One event serves for all kinds: messages are as plain and immutable as events, so the machine matches on the message
    itself.
    """

    message: ToParticipant


class PeerConnected(Plain, frozen=True, kw_only=True):
    """There is a connection to this participant, so frames to it can leave."""

    peer: ParticipantId


class PeerDisconnected(Plain, frozen=True, kw_only=True):
    """The connection to this participant is gone. Frames to it are lost from now on."""

    peer: ParticipantId


class TimerFired(Plain, frozen=True, kw_only=True):
    """The instant that `SetTimer` named has come, or an earlier one."""


class Positions(Plain, frozen=True, kw_only=True):
    """What moves on while nothing changes: the positions of channels, by their markers, and the clock."""

    sent: dict[str, int]
    received: dict[str, int]
    clock: int


class LocalPersisted(Plain, frozen=True, kw_only=True):
    """The local snapshot of an epoch is durable, with everything that it names."""

    epoch: Epoch
    snapshot: str
    """Digest of the local-snapshot object."""
    state_bytes: int = 0
    new_bytes: int = 0
    in_flight: int = 0
    timings: Mapping[str, int]
    repeated: Positions | None = None
    """Set if the snapshot was written for an earlier epoch."""
    head: bytes = b""
    """See `LocalReport.head`."""


class LocalFailed(Plain, frozen=True, kw_only=True):
    """The local part of an epoch cannot be completed."""

    epoch: Epoch
    phase: str
    cause: str
    """A sentence that names the agent, key path, type or errno."""


class LocalProgressed(Plain, frozen=True, kw_only=True):
    """The phase ``encode`` of the local part is over. Reported so that people see what an epoch waits for."""

    epoch: Epoch
    phase: str


class EpochWanted(Plain, frozen=True, kw_only=True):
    """An agent asks for an epoch."""

    reason: str


class LogSynced(Plain, frozen=True):
    """The log of turns is durable up to this number."""

    number: int


class SuspendRequested(Plain, frozen=True, kw_only=True):
    """The participant is to leave, and its agents are to be kept. No turn runs and no input enters any more."""

    need_ledger: tuple[str, ...] | None = None
    """See `protocol.epochs.suspension.SuspendedPart`."""
    bound: Shards = NO_SHARDS


class ReleaseRequested(Plain, frozen=True, kw_only=True):
    """These shards are to go to other hosts. See `protocol.control.messages.Release`."""

    shards: Shards
    shared_ledger: bool


class SuspendedLoaded(Plain, frozen=True, kw_only=True):
    """The answer to `LoadSuspended`."""

    ticket: str
    unrouted: tuple[Delivery, ...] = ()
    """Messages that the former host held for others, and that are sent on from here."""
    inputs: Sequence[tuple[bytes, bytes]] = ()
    """Outside input with tokens that the agents have received."""
    failure: str = ""
    """Why the agents cannot be loaded; "": they are loaded."""
    declined: bool = False
    """See `ResumeReady.declined`."""


class LeaveRequested(Plain, frozen=True, kw_only=True):
    """The user wants this participant to leave the cluster in order."""


class IncarnationPersisted(Plain, frozen=True, kw_only=True):
    """`PersistIncarnation` is done: the number is on this participant's disk."""

    incarnation: int


class LocalRestored(Plain, frozen=True, kw_only=True):
    """`RestoreLocal` is done. State, mailboxes and timers are those of the epoch, and messages in flight are delivered."""

    incarnation: int
    state: str
    """Digest of everything that was loaded."""
    unrouted: tuple[Delivery, ...] = ()
    """Messages to agents that nobody hosted. They are sent as soon as there is a topology."""
    inputs: Sequence[tuple[bytes, bytes]] = ()
    """Outside input with tokens that these agents have received (`participant.logs.inputs.TokenPair`)."""
    took_ns: int = 0


class LocalNotRestored(Plain, frozen=True, kw_only=True):
    """`RestoreLocal` has failed. No agent runs."""

    incarnation: int
    kind: str
    """See `protocol.control.messages.RestoreFailed`."""
    cause: str


Event: TypeAlias = (
    TurnCommitted
    | FrameArrived
    | MessageIngested
    | TimerFired
    | ControlArrived
    | PeerConnected
    | PeerDisconnected
    | LocalPersisted
    | LocalFailed
    | LocalProgressed
    | EpochWanted
    | LeaveRequested
    | SuspendRequested
    | ReleaseRequested
    | SuspendedLoaded
    | IncarnationPersisted
    | LocalRestored
    | LocalNotRestored
    | LogSynced
)


# --- effects: the message path ----------------------------------------------------------------------------------------


class SendFrame(Plain, frozen=True):
    """Encode this frame, with its MAC, and hand it to the transport. It may get lost."""

    target: ParticipantId
    kind: int
    incarnation: Incarnation
    source_session: Session
    target_session: Session
    epoch: int
    first: int
    ack: int
    count: int
    body: bytes


class DeliverToAgents(Plain, frozen=True):
    """Put these messages into the mailboxes of agents here, in order."""

    deliveries: list[Delivery]
    source: str = ""
    """The participant from whose channel they came; empty: they were sent here."""


class SetTimer(Plain, frozen=True):
    """Feed `TimerFired` at this instant. This replaces the timer that was set before."""

    at: int


# --- effects: the rest ------------------------------------------------------------------------------------------------


class RecordLocal(Plain, frozen=True, kw_only=True):
    """Freeze the local state at once, before any other effect is carried out."""

    epoch: Epoch
    session: Session
    incarnation: Incarnation
    topology: TopologyVersion
    outgoing: tuple[OutgoingCut, ...]
    """Sorted by target. The markers come directly after these positions."""
    unrouted: tuple[bytes, ...]
    """Encoded envelopes to agents that nobody hosts."""
    inputs: tuple[bytes, ...]
    """Outside input with tokens that the agents here have received, in encoded blocks."""
    deadline: int
    """Instant at which this participant gives its part up."""
    may_repeat: bool = True
    """An earlier local snapshot may be reported again. The last one of a participant that leaves is its epoch's own."""


class RecordedChannel(Plain, frozen=True, kw_only=True):
    """The channel state of one incoming channel."""

    source: ParticipantId
    received: int
    closed_at: int
    digest: str
    """Digest of the items 1..closed_at: that of the cut, continued over the recorded items."""
    items: tuple[bytes, ...]
    """Encoded items received+1 .. closed_at."""
    base: int = 0
    """The digest leaves out items up to this number, because the stream was resumed after it."""
    last: int | None = None
    """See `IncomingCut.last`."""
    row: IncomingCut | None = None
    """The same as a local snapshot has it, if there are no items. It is kept while the channel does not move."""


class ChannelsRecorded(Plain, frozen=True, kw_only=True):
    """All markers have arrived. These channels and the frozen state are the whole local part."""

    epoch: Epoch
    channels: tuple[RecordedChannel, ...]
    """Sorted by source."""
    started_at: int = 0
    """As in the start order."""


class DropLocal(Plain, frozen=True, kw_only=True):
    """Free what is held for this epoch. Nothing of it is reported."""

    epoch: Epoch
    reason: str


class KeepLocal(Plain, frozen=True, kw_only=True):
    """The epoch is committed. What was written for it stays in the store, and later epochs may refer to it."""

    epoch: Epoch


class AnnounceEpoch(Plain, frozen=True, kw_only=True):
    """Tell users how an epoch ended."""

    epoch: Epoch
    committed: bool
    reason: str = ""
    manifest: str = ""


class AnnounceRepeated(Plain, frozen=True, kw_only=True):
    """Report outside input that an agent here has received before, by another way. It is not delivered again."""

    source: str
    """The participant from which it came; empty: this one."""
    message: Delivery


class SendControl(Plain, frozen=True, kw_only=True):
    """Send this on the current control connection. What must not get lost is sent again after `Registered`."""

    message: ToCoordinator


class EnterTopology(Plain, frozen=True, kw_only=True):
    """This participant is a member of this topology. Connect to its peers, and let the agents run."""

    topology: Topology
    peers: Mapping[ParticipantId, str]
    """Participants that share a channel with this one -> the address of their transport."""
    first: bool
    """This participant was not a member in this incarnation before."""
    restored: bool = False
    """The agents have their state from `RestoreLocal`."""
    resumed: bool = False
    """The agents have their state from this participant's log, which goes on. If neither is set, they are fresh."""
    lines: Mapping[ParticipantId, int] = msgspec.field(default_factory=dict)
    """Participants that share a channel with this one -> their line (`protocol.channels.resumption`)."""


class LogReceived(Plain, frozen=True, kw_only=True):
    """Log that these messages came over a channel, before they are delivered or passed on."""

    source: ParticipantId
    numbers: Sequence[int]
    deliveries: Sequence[Delivery]


class LogSent(Plain, frozen=True, kw_only=True):
    """Log that something took a number of a channel although no turn sent it."""

    target: ParticipantId
    number: int
    item: bytes
    """Encoded."""
    message: bytes = b""
    """The id, if the item is a message. The log has that message already: as received, taken or without a route."""


class ForgetResumed(Plain, frozen=True, kw_only=True):
    """The session does not continue from the log. What was recovered from it does not count."""


class HaltAgents(Plain, frozen=True, kw_only=True):
    """Abandon running turns and begin no new ones. They belong to an incarnation that is over."""


class PersistIncarnation(Plain, frozen=True, kw_only=True):
    """Write this number durably to the participant's disk, then feed `IncarnationPersisted`."""

    incarnation: int


class RestoreLocal(Plain, frozen=True, kw_only=True):
    """Load the agents that are placed here from the epoch, then feed `LocalRestored` or `LocalNotRestored`.

    A newer order replaces one that is under way.
    """

    order: Restore


class DeadLetter(Plain, frozen=True, kw_only=True):
    """This message cannot be delivered to anybody."""

    message: Delivery
    reason: str


class LoadSuspended(Plain, frozen=True, kw_only=True):
    """Load suspended agents, in place of any that an earlier order has loaded. They do not run yet."""

    order: Resume


class ResumeAgents(Plain, frozen=True, kw_only=True):
    """The agents that were loaded for this order are here from now on."""

    order: Resume
    unrouted: tuple[Delivery, ...]


class AnnounceEarly(Plain, frozen=True, kw_only=True):
    """A peer's message has come before the topology that places its agent here. It waits for that."""

    source: str
    message: Delivery


class ChangeShards(Plain, frozen=True, kw_only=True):
    """These shards are here from now on. This comes before any message is routed by their topology."""

    held: Shards
    closed: Shards
    """Those of them that are about to leave. Messages to them wait for a route."""
    gone: Shards
    """An epoch has taken these, with the waiting messages that their agents had sent."""
    renewed: Shards
    """See `protocol.control.messages.TopologyChanged`."""


class EndSuspended(Plain, frozen=True, kw_only=True):
    """The answer to `SuspendRequested`: the participant ends."""


class EndParticipant(Plain, frozen=True, kw_only=True):
    """Stop the participant: it has left in order (`reason` is empty), or it is fenced."""

    reason: str


Effect: TypeAlias = (
    SendFrame
    | DeliverToAgents
    | SetTimer
    | RecordLocal
    | ChannelsRecorded
    | DropLocal
    | KeepLocal
    | AnnounceEpoch
    | AnnounceRepeated
    | SendControl
    | EnterTopology
    | LogReceived
    | LogSent
    | ForgetResumed
    | HaltAgents
    | PersistIncarnation
    | RestoreLocal
    | DeadLetter
    | LoadSuspended
    | ResumeAgents
    | ChangeShards
    | AnnounceEarly
    | EndSuspended
    | EndParticipant
)
