"""Receives frames from peers: checks their sessions, orders their items, records them for epochs and delivers them.

A frame is accepted only if its incarnation and both sessions are current. Older frames are dropped and counted. Newer
ones are buffered ("parked"), up to a limit, until a topology names their sessions. An invalid frame is dropped, and
never stops this participant.
"""

from __future__ import annotations

from collections import deque
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from participant.machine.events import DeliverToAgents, Delivery, Effect, LogReceived
from protocol.channels.frames import KIND_ACK, FrameHeader
from protocol.channels.items import (
    ITEM_HEADER_BYTES,
    KIND_MARKER,
    control_positions,
    marker_epoch,
    message_items,
    split_items,
    split_messages,
)
from protocol.envelope import OUTSIDE, Envelope
from protocol.errors import MalformedFrame, RemoteProtocolError
from protocol.snapshot.chandy_lamport import ChannelEnded, ItemsReceived, MarkerReceived

if TYPE_CHECKING:
    from collections.abc import Sequence

    from participant.machine.cuts import Cuts
    from participant.machine.peers import Peer
    from participant.machine.router import Router
    from participant.machine.streams import Streams
    from protocol.ids import Instant
    from protocol.snapshot.chandy_lamport import Event as SnapshotEvent

_PARKED_OVERHEAD_BYTES: Final = 256
"""Memory that one parked frame needs beside its body."""

_decode_envelope = msgspec.msgpack.Decoder(Envelope).decode
_source = attrgetter("source")
_target = attrgetter("target")


class Receiver:
    """Processes incoming frames.

    Args:
        streams: The streams to which the frames belong.
        router: Receives the messages.
        cuts: Records in-flight items and receives the markers.
        counts: The participant's counters.
        parked_bytes_max: Limit for frames that wait for a topology.
    """

    def __init__(
        self, streams: Streams, router: Router, cuts: Cuts, counts: dict[str, int], *, parked_bytes_max: int
    ) -> None:
        self._streams = streams
        self._router = router
        self._cuts = cuts
        self._counts = counts
        self._parked: deque[tuple[FrameHeader, bytes]] = deque()
        self._parked_bytes = 0
        self._parked_bytes_max = parked_bytes_max

    @property
    def parked(self) -> int:
        """Frames that wait for a topology."""
        return len(self._parked)

    def frame_arrived(self, header: FrameHeader, body: bytes, now: Instant, out: list[Effect]) -> None:
        """Process a frame whose MAC has been verified."""
        streams = self._streams
        peer = streams.peers.get(header.source)
        if (
            peer is None
            or header.source_session != peer.session
            or header.target_session != streams.session
            or header.incarnation != streams.incarnation
            or header.target != streams.participant
        ):
            self._not_of_this_stream(header, body, peer)
            return
        self._counts["frames_received"] += 1
        sending = peer.sending
        if header.ack and sending is not None:
            before = sending.in_flight_bytes
            try:
                sending.acknowledged(header.ack, now)
            except RemoteProtocolError:
                self._counts["frames_impossible"] += 1
                return
            streams.outgoing_bytes -= before - sending.in_flight_bytes
            if sending.in_flight_bytes:
                # An acknowledgement may allow more to be sent, or call for items to be sent again.
                streams.dirty[peer.id] = peer
        if header.kind == KIND_ACK:
            return
        receiving = peer.receiving
        if receiving is None:
            self._counts["frames_impossible"] += 1
            return
        # Fast path: an in-order frame that contains only messages need not be split into items.
        messages = split_messages(body, header.count) if receiving.expects(header.first) else None
        try:
            runs = () if messages else receiving.accept(header.first, split_items(body, header.count))
        except MalformedFrame, RemoteProtocolError:
            self._counts["frames_impossible"] += 1
            return
        streams.dirty[peer.id] = peer
        peer.unacknowledged_bytes += len(body)
        if messages:
            if self._cuts.records(peer.incoming):
                items = message_items(messages)
                self._cuts.feed(ItemsReceived(channel=peer.incoming, first=header.first, items=items), now, out)
            receiving.advance_frame(header.count, body)
            self._deliver(peer, header.first, messages, out)
        for first, items in runs:
            self._dispatch(peer, first, items, now, out)

    def _dispatch(self, peer: Peer, first: int, items: list[bytes], now: Instant, out: list[Effect]) -> None:
        """Record and deliver consecutive items, handling markers and end-of-stream items in stream order."""
        receiving = peer.receiving
        channel = peer.incoming
        assert receiving is not None, "items of a channel that is not there"
        start = 0
        for position in control_positions(items):
            if position > start:
                self._dispatch_messages(peer, first + start, items[start:position], now, out)
            item = items[position]
            number = first + position
            event: SnapshotEvent
            if item[0] == KIND_MARKER:
                event = MarkerReceived(channel=channel, epoch=marker_epoch(item), number=number)
            else:
                event = ChannelEnded(channel=channel, number=number)
            # The cut comes before the marker counts as received, so its position is that of the last message before the
            # marker.
            try:
                self._cuts.feed(event, now, out)
            except RemoteProtocolError:
                self._counts["markers_impossible"] += 1
            receiving.advance((item,))
            start = position + 1
        if start < len(items):
            self._dispatch_messages(peer, first + start, items[start:] if start else items, now, out)

    def _dispatch_messages(self, peer: Peer, first: int, items: list[bytes], now: Instant, out: list[Effect]) -> None:
        receiving = peer.receiving
        assert receiving is not None, "items of a channel that is not there"
        if self._cuts.records(peer.incoming):
            self._cuts.feed(ItemsReceived(channel=peer.incoming, first=first, items=items), now, out)
        receiving.advance(items)
        self._deliver(peer, first, [item[ITEM_HEADER_BYTES:] for item in items], out)

    def _deliver(self, peer: Peer, first: int, messages: list[bytes], out: list[Effect]) -> None:
        self._counts["messages_received"] += len(messages)
        numbers: Sequence[int] = range(first, first + len(messages))
        try:
            envelopes = list(map(_decode_envelope, messages))
            deliveries = list(zip(envelopes, messages, strict=True))
        except msgspec.MsgspecError, UnicodeDecodeError:
            deliveries, numbers = self._well_formed(messages, first)
            envelopes = [envelope for envelope, _ in deliveries]
        get = self._router.routes.get
        all_here = True
        for target in set(map(_target, envelopes)):
            if get(target, peer) is not None:
                all_here = False
        if OUTSIDE in map(_source, envelopes):
            deliveries, numbers = self._router.drop_duplicates(deliveries, numbers, out, source=peer.id)
        if not deliveries:
            return
        if self._streams.logged:
            out.append(LogReceived(source=peer.id, numbers=numbers, deliveries=deliveries))
        if all_here:
            out.append(DeliverToAgents(deliveries, peer.id))
        else:
            # At least one of these agents is placed by its shard, has moved, or is not here yet.
            self._router.send(deliveries, out, source=peer.id)

    def _well_formed(self, messages: list[bytes], first: int) -> tuple[list[Delivery], list[int]]:
        """Skip undecodable envelopes, which come from another Cleancut version. They still count as received."""
        deliveries: list[Delivery] = []
        numbers: list[int] = []
        for number, data in enumerate(messages, first):
            try:
                deliveries.append((_decode_envelope(data), data))
                numbers.append(number)
            except msgspec.MsgspecError, UnicodeDecodeError:
                self._counts["messages_malformed"] += 1
        return deliveries, numbers

    def _not_of_this_stream(self, header: FrameHeader, body: bytes, peer: Peer | None) -> None:
        """Buffer a frame that may belong to the next topology. Drop and count any other."""
        streams = self._streams
        if header.target != streams.participant:
            self._counts["frames_misdirected"] += 1
        elif (
            header.incarnation < streams.incarnation
            or header.target_session < streams.session
            or (peer is not None and header.source_session < peer.session)
        ):
            self._counts["frames_stale"] += 1
        elif self._parked_bytes + len(body) > self._parked_bytes_max or header.kind == KIND_ACK:
            self._counts["frames_dropped_early"] += 1
        else:
            self._parked.append((header, body))
            self._parked_bytes += len(body) + _PARKED_OVERHEAD_BYTES

    def unpark(self, now: Instant, out: list[Effect]) -> None:
        """Process the buffered frames after a topology change."""
        parked = self._parked
        self._parked = deque()
        self._parked_bytes = 0
        for header, body in parked:
            self.frame_arrived(header, body, now, out)
