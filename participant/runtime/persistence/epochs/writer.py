"""Writes a participant's part of each epoch in the background: encodes it in slices, makes it durable, and reports it.

The driver calls `freeze` at the moment of the cut. From then on, one task for each epoch runs the slices of
`participant.snapshots.capture`, and lets the event loop go on after each `CAPTURE_SLICE_NS`. Meanwhile threads write
finished packs. The report is sent when all channels are closed, and the local snapshot and everything that it names are
durable.

If the store fails, it is tried again with growing pauses, for a part of the epoch's time. Then the epoch fails with
errno and path, and nothing of it is kept here. So the next epoch does not depend on it, and succeeds once the store
works.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, cast

import msgspec

from participant.machine.events import LocalFailed, LocalPersisted, LocalProgressed, Positions
from participant.runtime.base.backoff import JitteredBackoff
from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.snapshots.capture import Capturer
from participant.snapshots.full import Fetch
from participant.snapshots.keys.saving import SavedKeys
from participant.snapshots.packing import EncodingLimits, join
from protocol.epochs.digests import DIGEST_PREFIX, snapshot_key
from protocol.epochs.packs import ChunkReader, remember_index
from protocol.errors import ObjectConflict, ObjectCorrupt, ObjectMissing, SnapshotError, StoreError
from protocol.limits import CAPTURE_SLICE_NS, REPORTED_HEAD_BYTES_MAX, TURN_SLICE_NS, UPLOAD_RETRY_NS, UPLOADS_MAX
from protocol.ports import distant
from protocol.shards import NO_SHARDS, Shards
from protocol.storage.repair import put_content
from protocol.system.failpoints import fp, fp_store
from protocol.version import __version__

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator, Iterable, Mapping, Sequence

    from participant.agents.hosting.host import AgentHost
    from participant.agents.persistence.files import FilesAtCut
    from participant.machine.events import ChannelsRecorded, RecordedChannel, RecordLocal
    from participant.runtime.base.clock import Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.snapshots.capture import Frozen
    from participant.snapshots.packing import Pack
    from participant.snapshots.scratch import NewScratch
    from participant.state.fields import CutClock
    from protocol.ids import ClusterName, Epoch, ParticipantId
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant.capture")

_SLICE_NS_MAX: Final = 100_000_000
OVERLOAD_SHARE: Final = 0.25
"""When other work holds the event loop beyond `TURN_SLICE_NS`, the next slice lasts this fraction of the excess.

With fixed slices, the long iterations of an overloaded loop would starve the epoch that a deploy or a task waits for.
"""

_COUNTERS: Final = ("parts_begun", "parts_durable", "parts_dropped", "store_retries", "state_bytes", "new_bytes")


class EpochWriterListener(Protocol):
    """Learns the outcomes. Called on the event loop; must not block."""

    def local_persisted(self, event: LocalPersisted) -> None:
        """The local part of an epoch is durable."""
        ...

    def local_failed(self, event: LocalFailed) -> None:
        """The local part of an epoch cannot be completed."""
        ...

    def local_progressed(self, event: LocalProgressed) -> None:
        """A phase of the local part is over."""
        ...


class _Part:
    """The local part of one epoch, from the cut to the report."""

    __slots__ = (
        "began",
        "channels",
        "channels_closed",
        "frozen",
        "over",
        "overlaps",
        "record",
        "shard_notes",
        "shards",
        "started_at",
        "task",
        "timings",
        "uploads",
    )

    def __init__(self, record: RecordLocal, frozen: Frozen, began: int) -> None:
        self.record = record
        self.frozen = frozen
        self.began = began
        self.channels: Sequence[RecordedChannel] = ()
        self.channels_closed = asyncio.Event()
        self.timings: dict[str, int] = {}
        self.uploads: list[asyncio.Task[None]] = []
        self.task: asyncio.Task[None] | None = None
        self.over = False
        self.overlaps = 0
        """The full epoch whose outcome was not known at this cut, or 0."""
        self.started_at = 0
        self.shards = NO_SHARDS
        self.shard_notes: dict[str, Shards] = {}


class EpochWriter(Part):
    """Writes all local parts of one participant."""

    def __init__(
        self,
        *,
        hosts: Sequence[AgentHost],
        cut_clock: CutClock,
        cluster: ClusterName,
        participant: ParticipantId,
        store: ObjectStore,
        clock: Clock,
        tasks: TaskSet,
        listener: EpochWriterListener,
        new_scratch: NewScratch,
        wall_seconds: Callable[[], int],
        ledger: Callable[[], str] = str,
        before_report: Callable[[], Awaitable[None]] | None = None,
        history: Callable[[int, Callable[[], int]], Awaitable[None]] | None = None,
    ) -> None:
        self._hosts = hosts
        self.new_scratch = new_scratch
        """Creates a temporary file."""
        self.wall_seconds = wall_seconds
        """Returns the seconds since 1970."""
        self._ledger = ledger
        """Returns the name of the current effect ledger, which local snapshots record."""
        self._before_report = before_report
        self._history = history
        """Waits for the history up to an epoch's cut, which is stored beside the epoch's own objects."""
        self.write_files: Callable[[int, list[FilesAtCut], Callable[[Pack], None]], Awaitable[None]] | None = None
        """Set if agents have workspaces."""
        self.on_damage: Callable[[Iterable[str]], None] = lambda _: None
        """Called with packs of which at least one cannot be read."""
        self.checked = asyncio.Event()
        """Cleared while the objects are checked after damage was found."""
        self.checked.set()
        self.full_epoch = 0
        """The epoch that the leader has announced as full."""
        self.full_epoch_over = asyncio.Event()
        self._cut_clock = cut_clock
        self._limits = EncodingLimits(salt=secrets.token_bytes(16) if getattr(store, "encrypted", False) else b"")
        self.capturer = Capturer(cut_clock, self._limits)
        self.is_urgent = False
        """Set when many turns need an epoch before they can be evicted from memory. Each encoding slice then runs as
        long as the other work before it did, so that steady input cannot starve the epoch."""
        self.is_over_budget = False
        """Like `is_urgent`, while too many idle agents are in memory."""
        self._cluster = cluster
        self._participant = participant
        self._store = store
        self._clock = clock
        self._stopwatch = clock.stopwatch
        self._tasks = tasks
        self._listener = listener
        self._parts: dict[Epoch, _Part] = {}
        self._encoding = asyncio.Lock()
        """Epochs are encoded one after the other. The lock is fair, so they keep the order of their cuts."""
        self._counts = dict.fromkeys(_COUNTERS, 0)
        self._slice_ns_max = 0

    def freeze(
        self,
        record: RecordLocal,
        began: int,
        *,
        input_position: int = 0,
        shards: Shards = NO_SHARDS,
        shard_notes: Mapping[str, Shards] | None = None,
        backlog: tuple[tuple[bytes, ...], ...] = (),
    ) -> None:
        """Take the cut now. Everything else follows in the background.

        Args:
            record: The state machine's command.
            began: When the driver started to execute it.
            input_position: Log position of the newest delivered external input.
            shards: As in `LocalSnapshot`.
            shard_notes: As in `LocalSnapshot`.
            backlog: See `Backlog.freeze`.
        """
        open_full = next((epoch for epoch, other in self._parts.items() if other.frozen.full), 0)
        frozen = self.capturer.freeze(
            record.epoch,
            self._hosts,
            unrouted=record.unrouted,
            now=began,
            input_position=input_position,
            keys=SavedKeys(record.inputs.freeze(self.wall_seconds()), self.new_scratch),
            tracked=True,
            full=record.epoch == self.full_epoch and not open_full,
        )
        if frozen.full:
            self.full_epoch_over.clear()
        frozen.backlog = backlog
        part = self._parts[record.epoch] = _Part(record, frozen, began)
        part.overlaps = open_full
        part.shards = shards
        part.shard_notes = dict(shard_notes or {})
        self._counts["parts_begun"] += 1
        part.task = self._tasks.spawn(self._complete(part), name=f"epoch {record.epoch}")
        part.timings["record"] = self._clock.now() - began
        fp("local.frozen")

    def channels_recorded(self, effect: ChannelsRecorded) -> None:
        """All markers have arrived, so the channel states are known."""
        part = self._parts.get(effect.epoch)
        if part is not None:
            part.channels = effect.channels
            part.started_at = effect.started_at
            part.timings["channels"] = self._clock.now() - part.began
            part.channels_closed.set()

    def dropped(self, epoch: Epoch) -> None:
        """The epoch has ended without being committed. Free what is held for it."""
        part = self._parts.pop(epoch, None)
        if part is not None:
            self._counts["parts_dropped"] += 1
            self._stop(part)
        self.capturer.dropped(epoch)
        if part is not None and part.frozen.full:
            self.full_epoch_over.set()

    def committed(self, epoch: Epoch) -> None:
        """The epoch is committed. Later epochs may refer to what was written for it."""
        part = self._parts.pop(epoch, None)
        self.capturer.committed(epoch, self._hosts)
        if part is not None and part.frozen.full:
            self.full_epoch_over.set()

    def renew(self) -> None:
        """Agents were loaded from an epoch. The next epoch builds on their records, and on no earlier cut here."""
        for epoch in list(self._parts):
            self.dropped(epoch)
        self.capturer = Capturer(self._cut_clock, self._limits)

    def stop(self) -> None:
        """Drop all local parts."""
        for epoch in list(self._parts):
            self.dropped(epoch)

    def statistics(self) -> dict[str, int]:
        """Counts since the start, and what is held now."""
        return {
            **{f"capture_{name}": value for name, value in self._counts.items()},
            "capture_parts_open": len(self._parts),
            "capture_slice_ns_max": self._slice_ns_max,
        }

    def _stop(self, part: _Part) -> None:
        part.over = True
        for upload in part.uploads:
            upload.cancel()
        if part.task is not None and part.task is not asyncio.current_task():
            part.task.cancel()

    async def _complete(self, part: _Part) -> None:
        epoch = part.record.epoch
        phase = "encode"
        if part.overlaps:
            # It builds on the objects that the full epoch replaces. Only a marker that overtakes a commit causes this.
            self._fail(part, phase, f"it was cut before the outcome of the full epoch {part.overlaps} was known")
            return
        try:
            async with self._encoding:
                if self.write_files is not None:
                    await self.write_files(epoch, part.frozen.workspaces(), partial(self._put_files, part))
                if part.frozen.full:
                    await self._encode(part, part.frozen.copy_slices(self.new_scratch))
                await self._encode(part, part.frozen.slices())
                self._note(part, "encode")
                fp("local.encoded")
                self._listener.local_progressed(LocalProgressed(epoch=epoch, phase="encode"))
                # Keep the lock if the channels are known. Waiting behind the next epoch would double the time of each.
                if part.channels_closed.is_set():
                    await self._encode(part, part.frozen.channel_slices(part.channels))
            if not part.frozen.finished:
                await part.channels_closed.wait()
                async with self._encoding:
                    await self._encode(part, part.frozen.channel_slices(part.channels))
            phase = "upload"
            event = await self._finish(part)
            if self._before_report is not None:
                await self._before_report()
            if not part.record.may_repeat:
                await self._require_undamaged(part)
        except asyncio.CancelledError:
            self._stop(part)
            raise
        except SnapshotError as error:
            self._fail(part, "upload" if isinstance(error, StoreError) else phase, str(error))
        except Exception as error:  # an agent's own capture() may raise anything
            log.exception("epoch %d: the local snapshot failed", epoch)
            self._fail(part, phase, f"{type(error).__name__}: {error}")
        else:
            part.over = True
            self._counts["parts_durable"] += 1
            self._listener.local_persisted(event)

    async def _require_undamaged(self, part: _Part) -> None:
        """Fail the epoch of a handover if it may lack state, since the copy in memory ends with its commit."""
        await self.checked.wait()
        if part.frozen.generation <= self.capturer.damaged_through:
            raise SnapshotError("damage was found in the store after the cut; the next epoch writes that state again")

    def _fail(self, part: _Part, phase: str, cause: str) -> None:
        if part.over:
            return
        self._stop(part)
        self._listener.local_failed(LocalFailed(epoch=part.record.epoch, phase=phase, cause=cause))

    def _note(self, part: _Part, phase: str) -> None:
        part.timings[phase] = self._clock.now() - part.began

    async def _encode(self, part: _Part, slices: Generator[Pack | Fetch | None]) -> None:
        """Run slices, each for `CAPTURE_SLICE_NS` of real time. Meanwhile threads write finished packs.

        The caller holds `_encoding`.
        """
        began = self._stopwatch()
        length = CAPTURE_SLICE_NS
        for step in slices:
            if isinstance(step, Fetch):
                await self._fetch(part, step)
                began = self._stopwatch()
            elif step is not None:
                part.uploads.append(self._upload(part, step.key, step.parts))
                if await self._bound_uploads(part):
                    began = self._stopwatch()
            took = self._stopwatch() - began
            if took >= length:
                self._slice_ns_max = max(self._slice_ns_max, took)
                began, length = await self.next_slice(began, took)

    async def _fetch(self, part: _Part, fetch: Fetch) -> None:
        """Read the chunks that a full epoch copies."""
        refs = list(fetch.refs.values())

        def read() -> list[bytes]:
            return list(map(ChunkReader(self._store).expect(refs).read, refs))

        try:
            fetch.data = await self._retried(part, read, final=(ObjectCorrupt, ObjectMissing))
        except (ObjectCorrupt, ObjectMissing) as error:
            self.on_damage(ref.pack for ref in refs)
            raise SnapshotError(f"cannot copy what is not in memory; see `cleancut store check`: {error}") from error

    async def next_slice(self, began: int, took: int) -> tuple[int, int]:
        """Yield to the event loop. Returns the start time and length of the next slice."""
        await asyncio.sleep(0)
        now = self._stopwatch()
        other_work_ns = now - began - took
        is_urgent = self.is_urgent or self.is_over_budget
        share_ns = other_work_ns if is_urgent else int((other_work_ns - TURN_SLICE_NS) * OVERLOAD_SHARE)
        return now, max(CAPTURE_SLICE_NS, min(share_ns, _SLICE_NS_MAX))

    async def in_slices[T](self, steps: Generator[None, None, T]) -> T:
        """Run small steps in slices of `CAPTURE_SLICE_NS` of real time, and return their result."""
        began = self._stopwatch()
        length = CAPTURE_SLICE_NS
        while True:
            try:
                next(steps)
            except StopIteration as end:
                return cast("T", end.value)
            took = self._stopwatch() - began
            if took >= length:
                self._slice_ns_max = max(self._slice_ns_max, took)
                began, length = await self.next_slice(began, took)

    def _upload(self, part: _Part, key: str, data: list[bytes]) -> asyncio.Task[None]:
        # Not in the driver's task set, where an error would stop the participant. The epoch handles the error.
        upload = asyncio.get_running_loop().create_task(self._put(part, key, data), name=f"upload {key}")
        upload.add_done_callback(_retrieve)
        return upload

    async def _bound_uploads(self, part: _Part) -> bool:
        """Wait if too many uploads are in progress, since their packs are in memory. Returns whether it had to wait."""
        waited = False
        while len(part.uploads) > UPLOADS_MAX:
            waited |= not part.uploads[0].done()
            await part.uploads.pop(0)
        return waited

    async def _finish(self, part: _Part) -> LocalPersisted:
        """Write the local snapshot. Returns when it and everything that it names are durable.

        It is written together with the last packs, so there is only one wait for the disk. Their order does not matter,
        since nobody knows the snapshot's name before the report.
        """
        record = part.record
        snapshot = part.frozen.head(
            cluster=self._cluster,
            participant=self._participant,
            incarnation=record.incarnation,
            session=record.session,
            topology=record.topology,
            outgoing=record.outgoing,
            channels=part.channels,
            ledger=self._ledger(),
            build=__version__,
            started_at=part.started_at,
        )
        snapshot = msgspec.structs.replace(
            snapshot, shards=part.shards or msgspec.UNSET, shard_notes=part.shard_notes or msgspec.UNSET
        )
        name, objects = await self.in_slices(part.frozen.objects(snapshot, may_repeat=record.may_repeat))
        part.uploads += [self._upload(part, snapshot_key(digest), [data]) for digest, data in objects.items()]
        for upload in part.uploads:
            await upload
        if self._history is not None:
            await self._history(record.epoch, lambda: _give_up_at(record, self._clock.now()))
        self._note(part, "upload")
        new_bytes = part.frozen.new_bytes
        self._counts["state_bytes"] = snapshot.state_bytes
        self._counts["new_bytes"] += new_bytes
        head = objects.get(name, b"") if distant(self._store) else b""
        return LocalPersisted(
            epoch=record.epoch,
            snapshot=name,
            state_bytes=snapshot.state_bytes,
            new_bytes=new_bytes,
            in_flight=sum(channel.messages for channel in snapshot.incoming),
            timings=part.timings,
            repeated=None if objects else _positions(part),
            head=head if len(head) <= REPORTED_HEAD_BYTES_MAX else b"",
        )

    def _put_once(self, key: str, data: bytes) -> None:
        """Write an object once. Runs in a thread."""
        if key.startswith("packs/"):
            fp_store("pack.before_put", key)
            put_content(self._store, key, data)
            remember_index(self._store, DIGEST_PREFIX + key.rpartition("/")[2], data)
            fp_store("pack.after_put", key)
        else:
            fp_store("snapshot.before_put", key)
            put_content(self._store, key, data)
            fp_store("snapshot.after_put", key)

    def _put_files(self, part: _Part, pack: Pack) -> None:
        """Write a pack with blobs of workspaces. Runs in a thread, which only an error can end."""
        if part.over:
            raise StoreError("put", pack.key, "the epoch has ended")
        try:
            self._put_once(pack.key, pack.data)
        except StoreError:
            self._put_once(pack.key, pack.data)  # one lost request must not waste all uploads before it
        part.frozen.new_bytes += pack.size

    async def _put(self, part: _Part, key: str, data: list[bytes]) -> None:
        """Make an object durable. After an error, this tries again for a while.

        Raises:
            StoreError: The store did not work, with errno if there is one.
        """
        await self._retried(part, lambda: self._put_once(key, join(data)), final=(ObjectConflict,))

    async def _retried[T](self, part: _Part, work: Callable[[], T], *, final: tuple[type[StoreError], ...]) -> T:
        backoff = JitteredBackoff(first=0.05, most=1.0)
        give_up = _give_up_at(part.record, self._clock.now())
        while True:
            try:
                return await in_thread(work)
            except final:
                raise
            except StoreError as error:
                if self._clock.now() >= give_up:
                    raise
                self._counts["store_retries"] += 1
                log.info("epoch %d: %s; trying again", part.record.epoch, error)
                await asyncio.sleep(backoff.next())


def _give_up_at(record: RecordLocal, now: int) -> int:
    """Return a retry deadline early enough that the epoch fails with the store's error instead of a timeout."""
    return now + min(UPLOAD_RETRY_NS, max(0, record.deadline - now) // 2)


def _positions(part: _Part) -> Positions:
    return Positions(
        sent={channel.target: channel.sent for channel in part.record.outgoing},
        received={channel.source: channel.received for channel in part.channels},
        clock=part.began,
    )


def _retrieve(upload: asyncio.Task[None]) -> None:
    """Mark an upload's error as seen. Either the epoch has awaited it, or it had ended before and does not need it."""
    if not upload.cancelled():
        upload.exception()
