"""Events and effects of `protocol.snapshot.chandy_lamport`.

Events are facts, in the past tense; effects are commands, to be carried out from left to right before the next event.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, TypeAlias

from protocol.plain import Plain

if TYPE_CHECKING:
    from collections.abc import Sequence

    from protocol.ids import ChannelId, Epoch


# --- events ---------------------------------------------------------------------------------------------------------


class TopologySet(Plain, frozen=True, kw_only=True):
    """The channels of this participant from now on. Open epochs keep the channels with which they began."""

    incoming: tuple[ChannelId, ...]
    outgoing: tuple[ChannelId, ...]


class EpochStarted(Plain, frozen=True, kw_only=True):
    """The coordinator's start command, with the channels that the ledger froze for the epoch."""

    epoch: Epoch
    incoming: tuple[ChannelId, ...]
    outgoing: tuple[ChannelId, ...]
    in_use: frozenset[ChannelId] | None = None
    """Outgoing channels with items that are not acknowledged. Markers of the others are deferred. None: no marker
    is."""


class MarkerReceived(Plain, frozen=True, kw_only=True):
    """A marker is the next item of a channel. The machine gets this event even if it is not recording."""

    channel: ChannelId
    epoch: Epoch
    number: int
    """The marker's own sequence number."""
    in_use: frozenset[ChannelId] | None = None
    """As in `EpochStarted`. It counts only if the marker begins its epoch."""


class MarkersNeeded(Plain, frozen=True, kw_only=True):
    """A message is about to be put on this channel, so a deferred marker must leave."""

    channel: ChannelId | None = None
    """None: all must leave, because the leader may never tell their receivers that the channels were idle."""


class ChannelsIdle(Plain, frozen=True, kw_only=True):
    """From the leader: all incoming channels but those from `awaited` were idle at their senders' cuts."""

    epoch: Epoch
    awaited: frozenset[str]


class ItemsReceived(Plain, frozen=True, kw_only=True):
    """Messages are next on a channel. The machine need be told only while `SnapshotMachine.recording`."""

    channel: ChannelId
    first: int
    """Sequence number of the first item."""
    items: Sequence[bytes]
    """Encoded messages, never markers or ends: those have events of their own."""


class ChannelOpened(Plain, frozen=True, kw_only=True):
    """A new stream begins on this channel, with item 1. The one before has ended or broken."""

    channel: ChannelId


class ChannelEnded(Plain, frozen=True, kw_only=True):
    """The end item of a channel is next (incoming), or was put on it (outgoing)."""

    channel: ChannelId
    number: int
    """The end item's own sequence number: the items before it are ``number - 1``."""


class EpochAborted(Plain, frozen=True, kw_only=True):
    """The epoch has ended without a manifest; it may be unknown here."""

    epoch: Epoch
    ended_through: int = 0
    """Every epoch up to this number has ended, too; 0: not known."""


class EpochsEnded(Plain, frozen=True, kw_only=True):
    """Every epoch up to this number has ended, committed or aborted."""

    ended_through: int


Event: TypeAlias = (
    ItemsReceived
    | MarkerReceived
    | MarkersNeeded
    | ChannelsIdle
    | EpochStarted
    | EpochAborted
    | EpochsEnded
    | ChannelEnded
    | ChannelOpened
    | TopologySet
)


# --- effects --------------------------------------------------------------------------------------------------------


class DropReason(StrEnum):
    """Why this participant has given up an epoch."""

    ABORTED = "aborted"
    """The coordinator said so."""
    ENDED = "ended"
    """It lies at or below the low-water mark."""
    NEWER = "newer"
    """Too many epochs were open, and a newer one took its place."""
    TOO_MANY = "too-many"
    """Too many epochs were open, and it was older than all of them."""
    RECORDING_LIMIT = "recording-limit"
    """It would have recorded more than `RECORDING_BYTES_MAX`."""
    CHANNEL_BROKEN = "channel-broken"
    """A channel that it was recording began a new stream."""


class RecordState(Plain, frozen=True, kw_only=True):
    """Record the local state and the position of every channel, now: before anything else is delivered or sent."""

    epoch: Epoch


class SendMarkers(Plain, frozen=True, kw_only=True):
    """Put the epoch's marker on these channels, ahead of any later message."""

    epoch: Epoch
    channels: tuple[ChannelId, ...]


class ChannelClosed(Plain, frozen=True, kw_only=True):
    """The channel state of one incoming channel is known."""

    epoch: Epoch
    channel: ChannelId
    received: int
    """Number of the last item before the local cut: ``closed_at - len(items)``."""
    closed_at: int
    """Number of the last item before the marker or end."""
    items: tuple[bytes, ...]
    """The items ``received + 1 .. closed_at``, encoded: the very objects that were fed, and other epochs' markers."""


class LocalPartComplete(Plain, frozen=True, kw_only=True):
    """The state is recorded and all channels are closed: nothing more comes for this epoch.

    A channel without a `ChannelClosed` was idle, and is empty in the cut.
    """

    epoch: Epoch


class EpochDropped(Plain, frozen=True, kw_only=True):
    """Free the epoch's resources. Report the failure to the coordinator, unless the coordinator ended the epoch."""

    epoch: Epoch
    reason: DropReason
    recorded: bool
    """Whether the local state was recorded for it."""


class RecordingOverflow(Plain, frozen=True, kw_only=True):
    """Which channel had too much in flight. `EpochDropped` for the same epoch always follows."""

    epoch: Epoch
    channel: ChannelId
    """The channel whose items passed the bound."""
    bytes: int
    """Bytes that the epoch would have recorded, over all its channels."""


Effect: TypeAlias = RecordState | SendMarkers | ChannelClosed | LocalPartComplete | EpochDropped | RecordingOverflow
