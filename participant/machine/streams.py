"""Manages a participant's streams to all peers: framing, acknowledgements and retransmission.

Each frame names the incarnation and the sessions of both ends. So these are kept here, with the topology that has them.
Other parts put items onto the streams: messages come from `participant.machine.router`, markers from
`participant.machine.cuts`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.machine.events import Effect, LogSent, SendControl, SendFrame
from participant.machine.peers import ALL, ChannelLimits, Peer, ResumedStreams
from protocol.channels.frames import KIND_ACK, KIND_DATA
from protocol.channels.items import END_ITEM
from protocol.channels.resumption import lineage_of, stream_base
from protocol.control.messages import StreamBroken
from protocol.errors import RemoteProtocolError
from protocol.ids import Incarnation, Instant, ParticipantId, Session
from protocol.limits import ACK_DELAY_NS

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from protocol.channels.fifo import OutFrame
    from protocol.members import Member
    from protocol.snapshot.topology import Topology

NEVER: Final = 1 << 62
"""An instant that never comes."""


class Streams:
    """Peers, and the streams from and to them.

    Attributes:
        participant: The participant to which the streams belong.
        session: This participant's session, or 0 before it has one.
        incarnation: The incarnation of all streams.
        topology: The topology that has the participant as a member; None: there is none yet.
        logged: Turns are logged. What they send, and acknowledgements of what they received, wait for the log.
        peers: Peers by id.
        outgoing_bytes: Bytes that are not acknowledged: the sum of the peers' `outgoing_bytes`.
        dirty: Peers that the next flush must visit, in order of first activity.
        resumed: Stream positions by peer, recovered from the previous process's turn log.
        broken: Peers whose streams could not be resumed in this topology.
    """

    topology: Topology | None

    def __init__(
        self, participant: ParticipantId, counts: dict[str, int], limits: ChannelLimits, *, logged: bool
    ) -> None:
        self.participant = participant
        self.session = Session(0)
        self.incarnation = Incarnation(0)
        self.topology = None
        self.logged = logged
        self.peers: dict[ParticipantId, Peer] = {}
        self.outgoing_bytes = 0
        self.dirty: dict[ParticipantId, Peer] = {}
        self.resumed: Mapping[str, ResumedStreams] = {}
        self.broken: dict[str, StreamBroken] = {}
        self._counts = counts
        self._limits = limits
        self._acknowledge_bytes = limits.window_bytes // 4
        """Acknowledge immediately after this many bytes, so that the sender's window does not fill up."""
        self._connected: dict[ParticipantId, None] = {}
        self._gated: dict[ParticipantId, Peer] = {}
        """Peers with something that waits for the log."""
        self._acks: dict[ParticipantId, int] = {}
        """Peers that wait for an acknowledgement -> when it leaves at the latest. All have the same delay, so this is
        in order."""
        self._resend_at = NEVER
        """Lower bound on the next retransmission timeout."""

    def statistics(self) -> dict[str, int]:
        """Counters of all streams, and what they hold now."""
        ends = dict.fromkeys(("frames_resent", "timeouts", "items_repeated", "frames_reordered"), 0)
        for peer in self.peers.values():
            for end in (peer.sending, peer.receiving):
                if end is not None:
                    for name, value in end.statistics().items():
                        if name in ends:
                            ends[name] += value
        return {
            **ends,
            "peers": len(self.peers),
            "peers_connected": sum(peer.connected for peer in self.peers.values()),
            "outgoing_bytes": self.outgoing_bytes,
        }

    # --- sending ------------------------------------------------------------------------------------------------------

    def flush(self, newest_epoch: int, now: Instant, out: list[Effect]) -> None:
        """Emit frames for each peer with pending items or acknowledgements."""
        if self.dirty:
            dirty = self.dirty
            self.dirty = {}
            for peer in dirty.values():
                self._flush_peer(peer, newest_epoch, now, out)

    def _flush_peer(self, peer: Peer, newest_epoch: int, now: Instant, out: list[Effect]) -> None:
        peer.number_waiting()
        receiving = peer.receiving
        if not peer.connected:
            return
        sending = peer.sending
        if sending is not None:
            frames = sending.frames(now, peer.may_leave)
            if frames:
                ack = 0
                if receiving is not None:
                    ack = peer.acknowledge()
                    peer.unacknowledged_bytes = 0
                    self._acks.pop(peer.id, None)
                out += [self._data_frame(peer, frame, newest_epoch, ack) for frame in frames]
                self._counts["frames_sent"] += len(frames)
            timeout = sending.next_timeout()
            if timeout is not None and timeout < self._resend_at:
                self._resend_at = timeout
        if peer.acknowledgement_due:
            if peer.unacknowledged_bytes >= self._acknowledge_bytes:
                self._acknowledge(peer, newest_epoch, out)
            elif peer.id not in self._acks:
                self._acks[peer.id] = now + ACK_DELAY_NS

    def _acknowledge(self, peer: Peer, newest_epoch: int, out: list[Effect]) -> None:
        self._acks.pop(peer.id, None)
        peer.unacknowledged_bytes = 0
        self._counts["acks_sent"] += 1
        number = peer.acknowledge()
        out.append(
            SendFrame(peer.id, KIND_ACK, self.incarnation, self.session, peer.session, newest_epoch, 0, number, 0, b"")
        )

    def _data_frame(self, peer: Peer, frame: OutFrame, newest_epoch: int, ack: int) -> SendFrame:
        return SendFrame(
            peer.id,
            KIND_DATA,
            self.incarnation,
            self.session,
            peer.session,
            newest_epoch,
            frame.first_seq,
            ack,
            frame.count,
            frame.body,
        )

    def put_marker(self, target: ParticipantId, marker: bytes, out: list[Effect]) -> None:
        """Put a marker onto the stream to this peer, ahead of any later message."""
        peer = self.peers[target]
        assert peer.sending is not None, "a marker onto a channel that is not there"
        assert not peer.waiting, "sent after the cut, before its marker"
        peer.sending.put((marker,))
        if self.logged:
            out.append(LogSent(target=peer.id, number=peer.sending.sent, item=marker))
        self.outgoing_bytes += len(marker)
        self.dirty[peer.id] = peer

    def end(self) -> list[tuple[Peer, int]]:
        """End all streams, because the participant leaves permanently.

        Returns:
            Each peer whose stream was ended, with the number of the end.
        """
        # The participant does not come back, so nothing has to wait for the log.
        self.logged = False
        self.topology = None
        ended = []
        for peer in self.peers.values():
            peer.number_waiting()
            peer.may_leave = peer.may_acknowledge = ALL
            if peer.sending is not None and not peer.sending.ended:
                peer.sending.put((END_ITEM,))
                self.outgoing_bytes += len(END_ITEM)
                self.dirty[peer.id] = peer
                ended.append((peer, peer.sending.sent))
        return ended

    # --- time ---------------------------------------------------------------------------------------------------------

    @property
    def due(self) -> int:
        """Instant at which `timer_fired` has something to do."""
        return min(self._resend_at, next(iter(self._acks.values()))) if self._acks else self._resend_at

    def timer_fired(self, newest_epoch: int, now: Instant, out: list[Effect]) -> None:
        """Send acknowledgements that are due, and items that were not acknowledged in time."""
        while self._acks:
            peer_id, at = next(iter(self._acks.items()))
            if at > now:
                break
            peer = self.peers.get(peer_id)
            if peer is None or not peer.connected or not peer.acknowledgement_due:
                del self._acks[peer_id]
            else:
                self._acknowledge(peer, newest_epoch, out)
        if now >= self._resend_at:
            self._resend_at = NEVER
            for peer in self.peers.values():
                if peer.sending is None or not peer.connected:
                    continue
                at = peer.sending.next_timeout() or NEVER
                if at <= now:
                    peer.sending.timed_out(now)
                    self.dirty[peer.id] = peer
                    at = peer.sending.next_timeout() or NEVER
                self._resend_at = min(self._resend_at, at)

    # --- connections --------------------------------------------------------------------------------------------------

    def connected(self, peer_id: ParticipantId, now: Instant) -> None:
        """There is a connection to this participant. It need not be a peer yet."""
        self._connected[peer_id] = None
        peer = self.peers.get(peer_id)
        if peer is not None:
            self._reconnect(peer, now)

    def disconnected(self, peer_id: ParticipantId) -> None:
        """The connection to this participant is gone."""
        self._connected.pop(peer_id, None)
        if peer_id in self.peers:
            self.peers[peer_id].connected = False

    def _reconnect(self, peer: Peer, now: Instant) -> None:
        peer.connected = True
        if peer.sending is not None:
            peer.sending.reconnected(now)
        self.dirty[peer.id] = peer

    # --- turn log -----------------------------------------------------------------------------------------------------

    def positions(self) -> list[tuple[ParticipantId, int, int]]:
        """Return (peer, last item received, last item it acknowledged) for each peer active since the last flush."""
        return [
            (
                peer.id,
                0 if peer.receiving is None else peer.receiving.received,
                0 if peer.sending is None else peer.sending.acknowledged_through,
            )
            for peer in self.dirty.values()
        ]

    @property
    def gated(self) -> bool:
        """Whether something waits for the log."""
        return bool(self._gated)

    def logging(self, number: int) -> None:
        """Let everything that was sent and received so far wait until the log is durable up to this number."""
        for peer in self.dirty.values():
            if peer.note_logging(number):
                self._gated[peer.id] = peer

    def log_synced(self, number: int) -> None:
        """The log is durable up to this number, so what waited for it may leave."""
        for peer in list(self._gated.values()):
            if peer.logged(number):
                self.dirty[peer.id] = peer
            if not peer.gates:
                del self._gated[peer.id]

    # --- topologies ---------------------------------------------------------------------------------------------------

    def enter(self, topology: Topology, now: Instant, out: list[Effect]) -> list[Peer]:
        """Begin and end streams, so that there is one for each channel of the topology.

        Returns:
            Peers whose streams are new.
        """
        self.broken.clear()
        self.topology = topology
        targets = {channel.target for channel in topology.outgoing(self.participant)}
        sources = {channel.source for channel in topology.incoming(self.participant)}
        before = self.peers
        self.peers = {}
        new_peers = []
        for other in topology.participants():
            if other not in targets and other not in sources:
                continue
            member = topology.member(other)
            assert member is not None, "the peer is not a member"
            sends = other in targets
            receives = other in sources
            peer = before.get(other)
            if peer is not None and peer.session != member.session and not self._try_continue(peer, topology, now, out):
                peer = None
            if peer is None:
                peer = self._new_peer(topology, member, now, out, sends=sends, receives=receives)
                new_peers.append(peer)
                if other in self._connected:
                    self._reconnect(peer, now)
            else:
                del before[other]
                held = peer.outgoing_bytes
                peer.set_channels(sends=sends, receives=receives)
                self.outgoing_bytes -= held - peer.outgoing_bytes
            self.peers[other] = peer
        self._forget(before.values())
        return new_peers

    def clear(self) -> None:
        """Forget topology and streams, because an incarnation begins."""
        self._forget(list(self.peers.values()))
        self.topology = None

    def _forget(self, peers: Iterable[Peer]) -> None:
        for peer in peers:
            self.outgoing_bytes -= peer.outgoing_bytes
            if peer.sending is not None:
                self._counts["items_lost"] += peer.sending.unacknowledged + len(peer.waiting)
            if self.peers.get(peer.id) is peer:
                del self.peers[peer.id]
            if self.dirty.get(peer.id) is peer:
                del self.dirty[peer.id]
            if self._gated.get(peer.id) is peer:
                del self._gated[peer.id]
            if peer.id not in self.peers:
                self._acks.pop(peer.id, None)

    def _new_peer(
        self, topology: Topology, member: Member, now: Instant, out: list[Effect], *, sends: bool, receives: bool
    ) -> Peer:
        me = topology.member(self.participant)
        assert me is not None, "a topology without us"
        peer = Peer(
            self.participant,
            ParticipantId(member.id),
            Session(member.session),
            sends=sends,
            receives=receives,
            limits=self._limits,
            line=lineage_of(member),
            logged=self.logged,
        )
        streams = self.resumed.get(member.id)
        if streams is not None and streams.line == peer.line:
            peer.resume(streams, now)
            self.outgoing_bytes += peer.outgoing_bytes
        if self.logged:
            # This is done even if our log does not have the peer: its log may have us.
            try:
                self._rebase(peer, me, member)
            except RemoteProtocolError as error:
                self._break(member, error, out)
        return peer

    def _try_continue(self, peer: Peer, topology: Topology, now: Instant, out: list[Effect]) -> bool:
        """Keep the streams if the peer's new session continues from its turn log. Return whether they were kept."""
        me = topology.member(self.participant)
        member = topology.member(peer.id)
        assert me is not None, "a topology without us"
        assert member is not None, "the peer is not a member"
        if lineage_of(member) != peer.line:
            return False
        try:
            self._rebase(peer, me, member)
        except RemoteProtocolError as error:
            # The peer lost items that it had acknowledged, or claims items that were never sent.
            self._break(member, error, out)
            return False
        peer.session = Session(member.session)
        if peer.connected:
            self._reconnect(peer, now)
        self.dirty[peer.id] = peer
        return True

    def _rebase(self, peer: Peer, me: Member, member: Member) -> None:
        """Begin the digests of both streams where the later of the two sessions resumed.

        Raises:
            RemoteProtocolError: The resume position is inconsistent with a stream.
        """
        if peer.sending is not None:
            peer.sending.rebase(stream_base(me, member))
        if peer.receiving is not None:
            peer.receiving.rebase(stream_base(member, me))

    def _break(self, member: Member, error: RemoteProtocolError, out: list[Effect]) -> None:
        self._counts["streams_broken"] += 1
        broken = StreamBroken(session=self.session, peer=member.id, peer_session=member.session, cause=str(error)[:400])
        self.broken[member.id] = broken
        out.append(SendControl(message=broken))
