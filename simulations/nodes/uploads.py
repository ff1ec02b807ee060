# mypy: ignore-errors
"""The background part of a cut in the first mode: encode in slices, upload, report.

It works in the order of `participant.runtime.epochs.writer`. One epoch is encoded after the other. Packs are uploaded when they are full. The
local snapshot is put when all channels are closed and all packs are durable, and then it is reported. Turns run between two slices, and must
not change what the cut has recorded.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from participant.machine.events import LocalFailed, LocalPersisted, LocalProgressed
from participant.snapshots.capture import Capturer, at_once
from participant.snapshots.packing import PACK_BYTES_MIN, EncodingLimits
from protocol.epochs.digests import snapshot_key
from protocol.errors import ObjectConflict
from protocol.ids import ClusterName
from protocol.limits import UPLOAD_RETRY_NS
from simulations.mutants import planted
from simulations.workloads.capacity import SLICE_NS
from simulations.world.event_queue import MS

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from participant.machine.events import ChannelsRecorded, RecordedChannel, RecordLocal
    from participant.snapshots.capture import Frozen
    from participant.snapshots.packing import Pack
    from protocol.errors import StoreError
    from protocol.ids import Epoch
    from simulations.nodes.participant import ParticipantLife

_PAUSE_NS_MAX = 1000 * MS


class _Part:
    __slots__ = (
        "began",
        "channels",
        "closed",
        "encoded",
        "frozen",
        "name",
        "over",
        "record",
        "slices",
        "snapshot_put",
        "started_at",
        "timings",
        "uploading",
    )

    def __init__(self, record: RecordLocal, frozen: Frozen, began: int) -> None:
        self.record = record
        self.frozen = frozen
        self.began = began
        self.slices: Generator[Pack | None, None, None] = frozen.slices()
        self.channels: Sequence[RecordedChannel] = ()
        self.closed = False
        self.encoded = False
        """The agents' part is."""
        self.snapshot_put = False
        self.uploading = 0
        self.timings: dict[str, int] = {}
        self.over = False
        self.started_at = 0
        self.name = ""
        """Digest of the local snapshot."""


class Uploads:
    """All local parts of one life."""

    def __init__(self, life: ParticipantLife) -> None:
        self._life = life
        options = life.cluster.options
        self._limits = EncodingLimits(
            segment_bytes=options.segment_bytes,
            piece_bytes=options.piece_bytes,
            pack_bytes=options.pack_bytes,
            pack_bytes_min=min(PACK_BYTES_MIN, options.pack_bytes),
        )
        self._capturer = Capturer(life.cut_clock, self._limits)
        self._parts: dict[Epoch, _Part] = {}
        self._queue: list[_Part] = []
        """Parts that still have to be encoded. The first one is in progress."""
        self._running = False

    def freeze(self, record: RecordLocal) -> None:
        """Take the cut, now."""
        life = self._life
        frozen = self._capturer.freeze(
            record.epoch,
            life.hosts,
            unrouted=record.unrouted,
            input_tokens=record.inputs,
            now=life.now,
        )
        part = self._parts[record.epoch] = _Part(record, frozen, life.now)
        part.timings["record"] = 1
        life.point("local.frozen")
        self._enqueue(part)

    def channels_recorded(self, effect: ChannelsRecorded) -> None:
        """All markers are in."""
        part = self._parts.get(effect.epoch)
        if part is not None:
            part.channels, part.started_at = effect.channels, effect.started_at
            part.closed = True
            part.timings["channels"] = self._life.now - part.began
            self._second_half(part)

    def drop(self, epoch: Epoch) -> None:
        """The epoch has ended without this part."""
        part = self._parts.pop(epoch, None)
        if part is not None:
            part.over = True
        self._capturer.dropped(epoch)

    def keep(self, epoch: Epoch) -> None:
        """The epoch is committed."""
        self._parts.pop(epoch, None)
        self._capturer.committed(epoch)

    def renew(self) -> None:
        """Agents were loaded from an epoch, so chunks that were written before do not count as known any more."""
        for epoch in list(self._parts):
            self.drop(epoch)
        self._capturer = Capturer(self._life.cut_clock, self._limits)

    # --- slices -------------------------------------------------------------------------------------------------------

    def _enqueue(self, part: _Part) -> None:
        self._queue.append(part)
        if not self._running:
            self._running = True
            self._life.later(SLICE_NS, self._slice)

    def _slice(self) -> None:
        """Some small steps of the first part in the queue, as often as there is one."""
        self._running = False
        if not self._queue:
            return
        part = self._queue[0]
        done = part.over
        for _ in range(0 if done else self._life.cluster.options.slice_steps):
            try:
                pack = next(part.slices)
            except StopIteration:
                done = True
                break
            if pack is not None:
                part.uploading += 1
                self._put(part, pack.key, pack.data, 0)
        if done:
            self._queue.pop(0)
            if not part.over:
                self._sliced(part)
        if self._queue and not self._running and self._life.alive:
            self._running = True
            self._life.later(SLICE_NS, self._slice)

    def _sliced(self, part: _Part) -> None:
        if part.encoded:
            part.snapshot_put = True
            self._finish_if_durable(part)
            return
        part.encoded = True
        part.timings["encode"] = self._life.now - part.began
        self._life.point("local.encoded")
        if self._life.alive:
            self._life.step(LocalProgressed(epoch=part.record.epoch, phase="encoded"))
            self._second_half(part)

    def _second_half(self, part: _Part) -> None:
        if part.encoded and part.closed and not part.over:
            part.slices = part.frozen.channel_slices(part.channels)
            self._enqueue(part)

    # --- objects ------------------------------------------------------------------------------------------------------

    def _put(self, part: _Part, key: str, data: bytes, attempt: int) -> None:
        life = self._life
        is_pack = key.startswith("packs/")
        life.point("pack.before_put" if is_pack else "snapshot.before_put")
        if life.alive:
            life.cluster.store.put(
                life.name, key, data, lambda error: life.enter(self._was_put, part, key, data, attempt, error)
            )

    def _was_put(self, part: _Part, key: str, data: bytes, attempt: int, error: StoreError | None) -> None:
        life = self._life
        if part.over:
            return
        if error is None:
            is_pack = key.startswith("packs/")
            life.point("pack.after_put" if is_pack else "snapshot.after_put")
            if not life.alive:
                return
            part.uploading -= 1
            if is_pack:
                self._finish_if_durable(part)
            elif not part.uploading or planted.on("snapshot-before-packs"):
                self._persisted(part, part.name)
            return
        patience = min(UPLOAD_RETRY_NS, (part.record.deadline - part.began) // 2)
        if isinstance(error, ObjectConflict) or life.now - part.began >= patience:
            part.over = True
            life.step(LocalFailed(epoch=part.record.epoch, phase="upload", cause=str(error)))
            return
        life.cluster.probes.hit("upload.retried")
        pause = min(50 * MS << min(attempt, 5), _PAUSE_NS_MAX)
        life.later(pause, self._put_again, part, key, data, attempt + 1)

    def _put_again(self, part: _Part, key: str, data: bytes, attempt: int) -> None:
        if not part.over:
            self._put(part, key, data, attempt)

    def _finish_if_durable(self, part: _Part) -> None:
        if not part.snapshot_put or (part.uploading and not planted.on("snapshot-before-packs")):
            return
        if part.over or part.timings.get("upload"):
            return
        record = part.record
        snapshot = part.frozen.head(
            cluster=ClusterName(self._life.cluster.name),
            participant=self._life.name,
            incarnation=record.incarnation,
            session=record.session,
            topology=record.topology,
            outgoing=record.outgoing,
            channels=part.channels,
            started_at=part.started_at,
        )
        part.name, objects = at_once(part.frozen.objects(snapshot, may_repeat=record.may_repeat))
        part.timings["upload"] = max(1, self._life.now - part.began)
        if not objects or planted.on("report-before-durable"):
            self._persisted(part, part.name)
        part.uploading += len(objects)
        for name, data in objects.items():
            self._put(part, snapshot_key(name), data, 0)

    def _persisted(self, part: _Part, name: str) -> None:
        snapshot_messages = sum(len(channel.items) for channel in part.channels)
        self._life.step(
            LocalPersisted(
                epoch=part.record.epoch,
                snapshot=name,
                state_bytes=part.frozen.state_bytes,
                new_bytes=part.frozen.new_bytes,
                in_flight=snapshot_messages,
                timings=part.timings,
            )
        )
