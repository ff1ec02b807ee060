"""The part of a participant's state machine that takes its snapshot, records in-flight messages and reports both.

The snapshot machine of `protocol.snapshot` decides when to cut and what belongs to the cut. This module carries that
out on the participant's streams. `participant.machine.epochs` keeps the positions of each part.
"""

from __future__ import annotations

from functools import partial
from itertools import filterfalse
from typing import TYPE_CHECKING, Final, assert_never

from msgspec.structs import replace

from participant.machine.epochs import LocalEpochs
from participant.machine.events import DropLocal, Effect, KeepLocal, LocalPersisted, RecordLocal, SendControl
from participant.machine.positions import ChannelPositions
from protocol.channels.items import encode_marker_item
from protocol.control.messages import AwaitMarkers, EpochFailed, EpochProgress, LocalReport, StartEpoch
from protocol.ids import ChannelId, Epoch, Instant
from protocol.limits import EPOCH_DEADLINE_NS, OPEN_CHANNELS_LISTED
from protocol.snapshot.chandy_lamport import (
    ChannelClosed,
    ChannelOpened,
    DropReason,
    EpochAborted,
    EpochDropped,
    EpochsEnded,
    EpochStarted,
    LocalPartComplete,
    RecordingOverflow,
    RecordState,
    SendMarkers,
    SnapshotMachine,
    TopologySet,
)
from protocol.snapshot.events import ChannelsIdle, MarkerReceived, MarkersNeeded

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable

    from participant.machine.peers import Peer
    from participant.machine.router import Router
    from participant.machine.streams import Streams
    from protocol.snapshot.chandy_lamport import Effect as SnapshotEffect
    from protocol.snapshot.chandy_lamport import Event as SnapshotEvent


class Cuts:
    """Takes part in all epochs that are open.

    Args:
        streams: A cut records their positions, and they carry its markers.
        router: A cut records the messages that wait here for a host.
        counts: The participant's counters.
        max_concurrent_epochs: Epochs that may be open here at once.
        recording_bytes_max: In-flight bytes that one epoch may record here.
    """

    def __init__(
        self,
        streams: Streams,
        router: Router,
        counts: dict[str, int],
        *,
        max_concurrent_epochs: int,
        recording_bytes_max: int,
    ) -> None:
        self._streams = streams
        self._router = router
        self._counts = counts
        self._max_concurrent_epochs = max_concurrent_epochs
        self._recording_bytes_max = recording_bytes_max
        self._snapshot = self._new_snapshot_machine(0)
        self._epochs = LocalEpochs()
        self._positions = ChannelPositions()
        self._may_defer = False
        """Whether the last `StartEpoch` on this connection allowed deferring a marker until an idle channel is used.

        This also applies to an epoch whose first marker arrives before its `StartEpoch`.
        """

    def _new_snapshot_machine(self, ended_through: int) -> SnapshotMachine:
        return SnapshotMachine(
            self._streams.participant,
            max_concurrent_epochs=self._max_concurrent_epochs,
            recording_bytes_max=self._recording_bytes_max,
            ended_through=ended_through,
        )

    # --- reading ------------------------------------------------------------------------------------------------------

    @property
    def open(self) -> tuple[Epoch, ...]:
        """Epochs with a local part that the coordinator has not ended."""
        return self._epochs.open()

    @property
    def deferred(self) -> Collection[ChannelId]:
        """Channels with a deferred marker."""
        return self._snapshot.deferred

    @property
    def newest_epoch(self) -> int:
        """Highest epoch number that this participant has seen."""
        return self._snapshot.newest_epoch

    @property
    def next_deadline(self) -> int:
        """Earliest deadline of all parts."""
        return self._epochs.next_deadline

    def records(self, channel: ChannelId) -> bool:
        """Whether an open epoch records this channel."""
        return self._snapshot.records(channel)

    def still_recording(self) -> list[EpochProgress]:
        """Return a progress report for each epoch that is still waiting for markers."""
        return [self._progress(epoch) for epoch in self._snapshot.open_epochs if self._epochs.has(epoch)]

    def unanswered(self) -> list[LocalReport | EpochFailed]:
        """Reports and failures that must be sent again on a new connection."""
        return self._epochs.unanswered()

    def statistics(self) -> dict[str, int]:
        """Counters of the snapshot machine."""
        return {f"snapshot_{name}": value for name, value in self._snapshot.statistics().items()}

    # --- coordinator commands -----------------------------------------------------------------------------------------

    def start(self, message: StartEpoch, now: Instant, out: list[Effect]) -> None:
        """Take part in this epoch."""
        streams = self._streams
        epoch = Epoch(message.epoch)
        me = streams.participant
        topology = streams.topology
        if message.incarnation != streams.incarnation:
            self._counts["orders_stale"] += 1
            return
        if topology is None or topology.version != message.topology:
            local_version = 0 if topology is None else topology.version
            self._report_failure(
                epoch, "order", f"{me} is in topology {local_version}, the epoch in {message.topology}", out
            )
            return
        deadline = now + message.deadline_ns
        if message.defer_markers:
            self._may_defer = True
        else:
            self.stop_deferring(now, out)
        channels = self._positions
        started = EpochStarted(
            epoch=epoch, incoming=channels.incoming, outgoing=channels.outgoing, in_use=self._in_use(epoch)
        )
        self.feed(started, now, out, deadline=deadline)
        out += self._epochs.start_received(epoch, deadline, message.started_at)
        report = self._epochs.report_of(epoch)
        if report is not None:
            out.append(SendControl(message=report))

    def await_markers(self, message: AwaitMarkers, now: Instant, out: list[Effect]) -> None:
        """Close the channels that were idle."""
        self.feed(ChannelsIdle(epoch=Epoch(message.epoch), awaited=frozenset(message.sources)), now, out)

    def stop_deferring(self, now: Instant, out: list[Effect]) -> None:
        """Send all deferred markers, and defer no more until a `StartEpoch` allows it."""
        self._may_defer = False
        self.feed(MarkersNeeded(), now, out)

    def extend_deadline(self, epoch: Epoch, now: Instant) -> None:
        """Extend the epoch's deadline because it has made progress."""
        self._epochs.extend_deadline(epoch, now)

    def committed(self, epoch: Epoch, out: list[Effect]) -> None:
        """The epoch has a manifest."""
        if self._epochs.forget(epoch):
            out.append(KeepLocal(epoch=epoch))

    def ended(self, epoch: Epoch, ended_through: int, now: Instant, out: list[Effect]) -> None:
        """The epoch has ended without a manifest."""
        self._epochs.answered(epoch)
        self.feed(EpochAborted(epoch=epoch), now, out)
        self.ended_through(ended_through, now, out)

    def ended_through(self, number: int, now: Instant, out: list[Effect]) -> None:
        """Drop parts of epochs up to this number. They have ended, but the message that said how did not arrive."""
        self.feed(EpochsEnded(ended_through=number), now, out)
        for epoch in self._epochs.open():
            if epoch <= number:
                self._epochs.forget(epoch)
                out.append(DropLocal(epoch=epoch, reason=DropReason.ENDED.value))

    # --- incarnations and topologies ----------------------------------------------------------------------------------

    def clear(self, newest_epoch: int, out: list[Effect]) -> None:
        """Drop all local parts for a new incarnation, and ignore epochs up to `newest_epoch` from now on."""
        for epoch in self._epochs.open():
            self._epochs.forget(epoch)
            out.append(DropLocal(epoch=epoch, reason=DropReason.ENDED.value))
        self._snapshot = self._new_snapshot_machine(newest_epoch)
        self._positions = ChannelPositions()

    def abort_open(self, now: Instant, out: list[Effect]) -> None:
        """Drop the parts that are open here, because a new topology comes.

        That happens only between epochs. So these epochs have ended, but the message about it did not arrive.
        """
        for epoch in self._snapshot.open_epochs:
            self.feed(EpochAborted(epoch=epoch), now, out)

    def enter(self, begun: Iterable[Peer], now: Instant, out: list[Effect]) -> None:
        """The streams have entered a topology. Those with the peers in `begun` are new."""
        channels = self._positions = ChannelPositions(self._streams.peers.values())
        for peer in begun:
            self.feed(ChannelOpened(channel=peer.incoming), now, out)
            self.feed(ChannelOpened(channel=peer.outgoing), now, out)
        self.feed(TopologySet(incoming=channels.incoming, outgoing=channels.outgoing), now, out)

    # --- lifecycle of a local part ------------------------------------------------------------------------------------

    def encoded(self, epoch: Epoch, out: list[Effect]) -> None:
        """The agents' state is encoded."""
        if self._epochs.has(epoch):
            self._epochs.encoded(epoch)
            still_open = len(self._snapshot.open_channels(epoch))
            # If no channel has closed, the progress report sent at the cut is still accurate.
            if not still_open or still_open < len(self._positions.incoming):
                out.append(SendControl(message=self._progress(epoch)))

    def persisted(self, event: LocalPersisted, now: Instant, out: list[Effect]) -> None:
        """The part is durable, so report it."""
        if not self._epochs.has(event.epoch):
            self._counts["parts_late"] += 1
            return
        report = LocalReport(
            session=self._streams.session,
            incarnation=self._streams.incarnation,
            epoch=event.epoch,
            snapshot=event.snapshot,
            state_bytes=event.state_bytes,
            new_bytes=event.new_bytes,
            in_flight=event.in_flight,
            timings=dict(event.timings),
            head=event.head,
        )
        self._epochs.reported(event.epoch, report, now)
        out.append(SendControl(message=report))

    def failed(self, epoch: Epoch, phase: str, cause: str, now: Instant, out: list[Effect]) -> None:
        """The part cannot be completed."""
        if not self._epochs.has(epoch):
            self._counts["parts_late"] += 1
            return
        self._report_failure(epoch, phase, cause, out)
        self.feed(EpochAborted(epoch=epoch), now, out)

    def drop_overdue(self, now: Instant, out: list[Effect]) -> None:
        """Fail the local parts whose deadline has passed. This works without a coordinator."""
        for epoch in self._epochs.overdue(now):
            waiting = ", ".join(channel.source for channel in self._snapshot.open_channels(epoch))
            cause = f"no marker came from {waiting}" if waiting else "the coordinator did not say how it ended"
            cause = f"{self._streams.participant} gave up: {cause} within the deadline"
            self.failed(epoch, "deadline", cause, now, out)

    def _report_failure(self, epoch: Epoch, phase: str, cause: str, out: list[Effect]) -> None:
        self._counts["epochs_failed"] += 1
        failed = EpochFailed(
            session=self._streams.session,
            incarnation=self._streams.incarnation,
            epoch=epoch,
            phase=phase,
            cause=cause[:4096],
        )
        self._epochs.failed(epoch, failed)
        out.append(SendControl(message=failed))

    def _progress(self, epoch: Epoch, marked: tuple[str, ...] | None = None) -> EpochProgress:
        waiting = tuple([channel.source for channel in self._snapshot.open_channels(epoch)])
        phase = self._epochs.phase(epoch)
        progress = EpochProgress(
            session=self._streams.session, epoch=epoch, phase=phase, open_channels=waiting, marked=marked
        )
        topology = self._streams.topology
        if topology is None or len(waiting) <= max(OPEN_CHANNELS_LISTED, len(topology.members) // 2):
            return progress
        # At a cut nearly all channels are open. Listing them would make an epoch's control traffic quadratic.
        others = set[str](topology.participants()).difference(waiting)
        return replace(progress, open_channels=(), open_except=tuple(sorted(others)))

    # --- the snapshot machine -----------------------------------------------------------------------------------------

    def feed(self, event: SnapshotEvent, now: Instant, out: list[Effect], *, deadline: int = 0) -> None:
        """Give the snapshot machine an event, and carry out its effects.

        Raises:
            RemoteProtocolError: The event violates the protocol. No state has changed.
        """
        if isinstance(event, MarkerReceived):
            self._positions.marker(event.channel, event.number)
            event = replace(event, in_use=self._in_use(event.epoch))
        effects: tuple[SnapshotEffect, ...] = self._snapshot.step(event, now)
        self._router.before_sending = partial(self._mark_ahead, now) if self._snapshot.deferred else None
        overflow_reason = ""
        for effect in effects:
            match effect:
                case RecordState(epoch=epoch):
                    out.append(self._record(epoch, now, deadline or now + EPOCH_DEADLINE_NS))
                    out.append(SendControl(message=self._progress(epoch, self._marked())))
                case SendMarkers(epoch=epoch, channels=channels):
                    marker = encode_marker_item(epoch)
                    for channel in channels:
                        self._streams.put_marker(channel.target, marker, out)
                        if (sending := self._streams.peers[channel.target].sending) is not None:
                            self._positions.marker(channel, sending.sent)
                case ChannelClosed():
                    self._epochs.closed(effect, self._positions.last(effect.channel, effect.closed_at))
                case LocalPartComplete(epoch=epoch):
                    out += self._epochs.complete(epoch)
                    out.append(SendControl(message=self._progress(epoch)))
                case RecordingOverflow(channel=channel, bytes=size):
                    limit = self._recording_bytes_max
                    overflow_reason = f"{size} in-flight bytes were recorded, {channel} passed the limit of {limit}"
                case EpochDropped(epoch=epoch, reason=reason):
                    self._dropped(epoch, reason, overflow_reason, out)
                    overflow_reason = ""
                case _:
                    assert_never(effect)

    def _in_use(self, epoch: Epoch) -> frozenset[ChannelId] | None:
        return self._positions.in_use() if self._may_defer and self._snapshot.is_new(epoch) else None

    def _marked(self) -> tuple[str, ...] | None:
        """Return the peers that get a marker immediately, or None if no marker is deferred."""
        deferred = self._snapshot.deferred
        marked = filterfalse(deferred.__contains__, self._positions.outgoing)
        return tuple(channel.target for channel in marked) if deferred else None

    def _mark_ahead(self, now: Instant, peer: Peer, out: list[Effect]) -> None:
        if peer.outgoing in self._snapshot.deferred:
            self.feed(MarkersNeeded(channel=peer.outgoing), now, out)

    def _record(self, epoch: Epoch, now: Instant, deadline: int) -> RecordLocal:
        """Build the effect that records the local state, with the current positions of all channels."""
        streams = self._streams
        me = streams.participant
        topology = streams.topology
        assert topology is not None, "a cut before membership"
        outgoing, received = self._positions.cut()
        self._epochs.begin(epoch, now=now, deadline=deadline, positions=received)
        member = topology.member(me)
        return RecordLocal(
            may_repeat=member is not None and not member.leaving,
            epoch=epoch,
            session=streams.session,
            incarnation=streams.incarnation,
            topology=topology.version,
            outgoing=outgoing,
            unrouted=tuple(data for _, data in self._router.unrouted),
            inputs=self._router.inputs.cut(),
            deadline=deadline,
        )

    def _dropped(self, epoch: Epoch, reason: DropReason, overflow_reason: str, out: list[Effect]) -> None:
        was_open = self._epochs.forget(epoch)
        if reason not in {DropReason.ABORTED, DropReason.ENDED}:
            phase = "record" if reason is DropReason.RECORDING_LIMIT else "channels"
            self._report_failure(epoch, phase, overflow_reason or _DROPPED_BECAUSE[reason], out)
        if was_open:
            out.append(DropLocal(epoch=epoch, reason=overflow_reason or reason.value))


_DROPPED_BECAUSE: Final = {
    DropReason.NEWER: "a newer epoch started and the limit on concurrent epochs was reached",
    DropReason.TOO_MANY: "too many newer epochs are open here",
    DropReason.CHANNEL_BROKEN: "a channel was reset during recording because its sender has a new session",
    DropReason.RECORDING_LIMIT: "too many in-flight bytes",
}
