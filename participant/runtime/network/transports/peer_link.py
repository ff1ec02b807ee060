"""Signs frames to other participants, and verifies those that come from them."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from participant.machine.events import Event, FrameArrived, PeerConnected, PeerDisconnected, SendFrame
from protocol.channels.frames import KIND_LOAD, KIND_STREAMED, FrameCodec, FrameHeader
from protocol.errors import WireError
from protocol.ids import ParticipantId
from protocol.limits import LOGGED_SOURCES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable

    from protocol.members import Member
    from protocol.ports import Transport

log = logging.getLogger("cleancut.participant")


class PeerLink:
    """The `FrameSink` of one participant's transport.

    Args:
        participant: This participant.
        codec: Encodes and signs frames with the cluster's keys.
        wire: The transport.
        feed: Gives an event to the machine.
    """

    def __init__(
        self, participant: ParticipantId, *, codec: FrameCodec, wire: Transport, feed: Callable[[Event], None]
    ) -> None:
        self._participant = participant
        self._codec = codec
        self._wire = wire
        self._feed = feed
        self._logged_sources: dict[str, None] = {}
        self._counts = dict.fromkeys(("frames_malformed", "frames_forged"), 0)
        self._streamed_frames = 0
        self.load_reported: Callable[[FrameHeader, bytes], None] | None = None
        """Receives peers' reports of overloaded agents."""
        self.streamed: Callable[[FrameHeader, bytes], None] | None = None
        """Receives frames with streamed turn output, which bypass the state machine."""
        self.ahead: Callable[[], None] | None = None
        """Flushes streamed output that must precede the state machine's next frame."""

    def send(self, effect: SendFrame) -> None:
        """Send a frame, as the machine orders."""
        if self.ahead is not None:
            self.ahead()
        frame = self._codec.encode(
            kind=effect.kind,
            incarnation=effect.incarnation,
            source_session=effect.source_session,
            target_session=effect.target_session,
            epoch=effect.epoch,
            first=effect.first,
            ack=effect.ack,
            count=effect.count,
            source=self._participant,
            target=effect.target,
            body=effect.body,
        )
        self._wire.send(effect.target, frame)

    def send_streamed(
        self, incarnation: int, session: int, target: Member, body: bytes, kind: int = KIND_STREAMED
    ) -> None:
        """Send what turns have streamed, or a load report, once. It may be lost."""
        self._streamed_frames += 1
        frame = self._codec.encode(
            kind=kind,
            incarnation=incarnation,
            source_session=session,
            target_session=target.session,
            epoch=0,
            first=self._streamed_frames,
            ack=0,
            count=0,
            source=self._participant,
            target=target.id,
            body=body,
        )
        self._wire.send(target.id, frame)

    def frame_received(self, frame: bytes) -> None:
        """Verify a frame, and give it to the machine. Anybody may have written it."""
        try:
            header, body = self._codec.verify_and_open(frame)
        except WireError as error:
            self._refuse(frame, error)
            return
        if header.kind == KIND_LOAD:
            if self.load_reported is not None and header.target == self._participant:
                self.load_reported(header, body)
        elif header.kind != KIND_STREAMED:
            self._feed(FrameArrived(header, body))
        elif self.streamed is not None and header.target == self._participant:
            self.streamed(header, body)

    def peer_connected(self, peer: str) -> None:
        self._feed(PeerConnected(peer=ParticipantId(peer)))

    def peer_disconnected(self, peer: str, reason: str) -> None:
        log.info("connection to %s lost: %s", peer, reason)
        self._feed(PeerDisconnected(peer=ParticipantId(peer)))

    def _refuse(self, frame: bytes, error: WireError) -> None:
        """Count a bad frame. It is logged once for each peer, so that a million of them do not fill the disk."""
        try:
            source: str = self._codec.peek(frame).source
            self._counts["frames_forged"] += 1
        except WireError:
            source = "?"
            self._counts["frames_malformed"] += 1
        if source not in self._logged_sources and len(self._logged_sources) < LOGGED_SOURCES_MAX:
            self._logged_sources[source] = None
            log.warning("dropped a frame claiming to be from %s; further ones are only counted: %s", source, error)

    def statistics(self) -> dict[str, int]:
        """Counters since the start."""
        return dict(self._counts)
