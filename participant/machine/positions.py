"""Captures the sequence number and digest of every channel at a cut, reusing the entries of idle channels."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec import UNSET

from participant.machine.events import RecordedChannel
from protocol.epochs.manifest import IncomingCut, OutgoingCut

if TYPE_CHECKING:
    from collections.abc import Iterable

    from blake3 import blake3

    from participant.machine.peers import Peer
    from protocol.ids import ChannelId, ParticipantId


class Received(NamedTuple):
    """The incoming channels at a cut, by source, sorted."""

    channels: dict[ParticipantId, RecordedChannel]
    """Each channel's state, assuming that no in-flight items are recorded on it."""
    hashers: dict[ParticipantId, blake3]


class ChannelPositions:
    """The channels of one topology. Within it, an unchanged sequence number implies an unchanged digest.

    Args:
        peers: Sorted by id.
    """

    def __init__(self, peers: Iterable[Peer] = ()) -> None:
        peers = list(peers)
        self._sending = [(peer, peer.sending) for peer in peers if peer.sending is not None]
        self._receiving = [(peer, peer.receiving) for peer in peers if peer.receiving is not None]
        self.outgoing = tuple(peer.outgoing for peer, _ in self._sending)
        self.incoming = tuple(peer.incoming for peer, _ in self._receiving)
        self._markers: dict[ChannelId, tuple[int, int]] = {}
        """The newest run of markers on each channel: the number before the first, and that of the last."""
        self._sent_at = [-1] * len(self._sending)
        self._received_at = [-1] * len(self._receiving)
        self._sent: dict[ParticipantId, OutgoingCut] = {}
        self._received = Received({}, {})

    def in_use(self) -> frozenset[ChannelId]:
        """Outgoing channels with items that are not acknowledged."""
        return frozenset(
            peer.outgoing for peer, end in self._sending if peer.waiting or end.sent != end.acknowledged_through
        )

    def marker(self, channel: ChannelId, number: int) -> None:
        """Record that the item with this sequence number is a marker."""
        self._markers[channel] = self.last(channel, number - 1), number

    def last(self, channel: ChannelId, position: int) -> int:
        """The last item up to this position that may be a message."""
        before, newest = self._markers.get(channel, (0, 0))
        return before if before <= position <= newest else position

    def cut(self) -> tuple[tuple[OutgoingCut, ...], Received]:
        """Return the current outgoing and incoming positions, after numbering any unflushed messages."""
        return self._cut_outgoing(), self._cut_incoming()

    def _cut_outgoing(self) -> tuple[OutgoingCut, ...]:
        for index, (peer, end) in enumerate(self._sending):
            if peer.waiting or end.sent != self._sent_at[index]:
                peer.number_waiting()
                self._sent_at[index] = end.sent
                number, digest, ended = end.cut_position
                last = self.last(peer.outgoing, number)
                self._sent[peer.id] = OutgoingCut(target=peer.id, sent=number, digest=digest, ended=ended, last=last)
        return tuple(self._sent.values())

    def _cut_incoming(self) -> Received:
        channels, hashers = self._received
        for index, (peer, end) in enumerate(self._receiving):
            if end.received == self._received_at[index]:
                continue
            self._received_at[index] = end.received
            number, digest, _ = end.cut_position
            last = self.last(peer.incoming, number)
            hashers[peer.id] = end.hasher()
            row = IncomingCut(
                source=peer.id,
                received=number,
                closed_at=number,
                digest=digest,
                items=0,
                messages=0,
                base=end.base or UNSET,
                last=last,
            )
            channels[peer.id] = RecordedChannel(
                source=peer.id,
                received=number,
                closed_at=number,
                digest=digest,
                items=(),
                base=end.base,
                last=last,
                row=row,
            )
        return Received(channels.copy(), hashers.copy())
