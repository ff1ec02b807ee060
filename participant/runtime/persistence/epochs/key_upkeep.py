"""Does the I/O of the key table (`participant.snapshots.keys.table`): reads old replies, and compacts the table.

Compaction runs in the background after an epoch, and the next epoch stores its result. A *merge* keeps the number of
runs small. A *sweep* reads the whole table to remove expired rows and the replies of forgotten agents.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from participant.runtime.base.part import Part
from participant.runtime.base.threads import in_thread
from participant.snapshots.keys.runs import EMPTY_BLOCK, Block
from protocol.epochs.packs import ChunkReader
from protocol.errors import ObjectCorrupt, ObjectMissing, StoreError
from protocol.limits import KEYS_DISPLACING, KEYS_KEPT_SECONDS, REPLY_CACHE_BYTES

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from participant.runtime.base.clock import Clock
    from participant.runtime.base.tasks import TaskSet
    from participant.runtime.persistence.epochs.writer import EpochWriter
    from participant.snapshots.keys.compaction import Compactor, Steps
    from participant.snapshots.keys.table import KeyTable, Segment
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.participant")

_SWEEPS_PER_LIFETIME: Final = 8
"""A row outlives its lifetime by about the reciprocal of this."""
_SWEPT_PER_EPOCH: Final = 1_000
"""Sweeps for deletions are one epoch apart per this many rows, which amortizes reading the table."""
_REREADS: Final = 3
"""How often a block is read again before it counts as damaged. The store has the only copy, and a read can be wrong."""


class KeyClock:
    """The time of day for idempotency keys, in seconds since 1970.

    After a step of the system clock, either the old or the new time may be the right one. Keys are stamped with the
    later and expired by the earlier, so that neither a step nor its correction shortens their lifetime.
    """

    def __init__(self, wall_seconds: Callable[[], int], monotonic: Clock) -> None:
        self._wall_seconds = wall_seconds
        self._monotonic = monotonic
        self._origin: float | None = None
        """The time of day at the monotonic clock's zero."""

    def earliest(self) -> float:
        """Return the time, ignoring forward steps."""
        return min(self._readings())

    def latest(self) -> int:
        """Return the time, ignoring backward steps."""
        return int(max(self._readings()))

    def _readings(self) -> tuple[float, float]:
        wall = self._wall_seconds()
        elapsed = self._monotonic.now() / 1e9
        if self._origin is None:
            self._origin = wall - elapsed
        return wall, self._origin + elapsed


class KeyUpkeep(Part):
    """Serves the key table of one participant.

    Args:
        table: Returns the current table, which a rollback replaces.
        store: The cluster's store.
        clock: The clock that also stamps the keys.
        tasks: Runs the background work.
        epoch_writer: Provides time slices, temporary files, and the list of damaged packs.
        keep_seconds: The setting ``keep_tokens``.
        logged_inputs: Returns the number of records in the input log.
    """

    def __init__(
        self,
        table: Callable[[], KeyTable],
        *,
        store: ObjectStore,
        clock: KeyClock,
        tasks: TaskSet,
        epoch_writer: EpochWriter,
        keep_seconds: float | None,
        logged_inputs: Callable[[], int],
    ) -> None:
        self._table = table
        self._store = store
        self._clock = clock
        self._logged_inputs = logged_inputs
        self._tasks = tasks
        self._writer = epoch_writer
        self._keep_seconds = keep_seconds
        self._lifetime = keep_seconds or KEYS_KEPT_SECONDS
        self._cache: dict[Block, bytes] = {}
        self._reading: dict[Block, asyncio.Task[bytes | None]] = {}
        self._task: asyncio.Task[None] | None = None
        self._compacting = asyncio.Lock()
        self._next_expiry = 0.0
        """The earliest time of the next sweep for expired rows, in seconds since 1970."""
        self._sweep_debt = 0
        """Rows that sweeps have read, minus `_SWEPT_PER_EPOCH` for each epoch since."""

    # --- replies ------------------------------------------------------------------------------------------------------

    def read_local(self, block: Block) -> bytes | None:
        """Return a block's bytes if that needs no request to the store."""
        return block.local() or self._cache.get(block)

    async def fetch(self, block: Block, seconds: float) -> bytes | None:
        """Return a block's bytes, `EMPTY_BLOCK` if it is damaged, or None if the store fails or takes too long."""
        if (data := self.read_local(block)) is not None:
            return data
        if block not in self._reading:
            self._reading[block] = self._tasks.spawn(self._fetch(block), name="read old replies")
        # Callers share one read. After a timeout it continues, and fills the cache for their next attempt.
        reading = self._reading[block]
        await asyncio.wait({reading}, timeout=max(0, seconds))
        return reading.result() if reading.done() and not reading.cancelled() else None

    async def _fetch(self, block: Block) -> bytes | None:
        try:
            data = await self._read(block)
        except StoreError as error:
            log.warning("cannot read old replies: %s", error)
            return EMPTY_BLOCK if isinstance(error, ObjectCorrupt | ObjectMissing) else None
        finally:
            del self._reading[block]
        while self._cache and sum(map(len, self._cache.values())) + len(data) > REPLY_CACHE_BYTES:
            del self._cache[next(iter(self._cache))]
        self._cache[block] = data
        return data

    async def _read(self, block: Block) -> bytes:
        assert block.ref is not None, "a block is local until an epoch has it"
        for _ in range(_REREADS):
            # Each attempt has a new reader, because a reader remembers the pack's index.
            with suppress(ObjectCorrupt, ObjectMissing):
                return await in_thread(ChunkReader(self._store).read, block.ref)
        return await in_thread(ChunkReader(self._store).read, block.ref)

    # --- compaction ---------------------------------------------------------------------------------------------------

    def committed(self, epoch: int) -> None:
        del epoch
        self._sweep_debt = max(0, self._sweep_debt - _SWEPT_PER_EPOCH)
        self.compact_if_due()

    def dropped(self, epoch: int) -> None:
        del epoch
        self.compact_if_due()  # failing epochs also create runs

    def halt(self) -> None:
        self._cache.clear()
        self._next_expiry = self._sweep_debt = 0
        self.stop()

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def compact_if_due(self) -> None:
        """Start whatever background work the table needs."""
        table = self._table()
        runs = table.settle()
        if not runs or (self._task is not None and not self._task.done()):
            return
        from participant.snapshots.keys.compaction import due_for_merge

        if due_for_merge(runs) or self._has_expired(runs) or self._has_deletions(table) or self._damaged_blocks(runs):
            self._task = self._tasks.spawn(self._compact(table), name="compact idempotency keys")

    async def purge(self) -> None:
        """Remove every deleted reply that a committed epoch holds, so that later epochs do not contain it.

        That includes the replies of agents that have moved to other hosts.

        Raises:
            StoreError: Replies that must be repacked cannot be read.
        """
        async with self._compacting:
            while True:
                table = self._table()
                await self._run(self._compactor(table).sweep(table.settle(), None, thorough=True))
                # A rollback or a departing shard interrupts the sweep.
                if table is self._table() and not any(segment.departed for segment in table.settle()):
                    break
        self._cache.clear()

    def _has_expired(self, runs: list[Segment]) -> bool:
        cutoff = self._cutoff()
        is_due = self._clock.earliest() >= self._next_expiry
        return is_due and any(segment.run.count and segment.run.oldest < cutoff for segment in runs)

    def _cutoff(self) -> int:
        # Timestamps are rounded down, and a row expires only if it is strictly older, so none expires early.
        return int(self._clock.earliest() - self._lifetime)

    def _has_deletions(self, table: KeyTable) -> bool:
        is_affordable = self._sweep_debt < _SWEPT_PER_EPOCH
        return is_affordable and any(segment.forgotten or segment.departed for segment in table.segments)

    def _damaged_blocks(self, runs: list[Segment]) -> list[Block]:
        damaged = self._writer.capturer.damaged_packs
        blocks = (block for segment in runs for block in segment.run.blocks) if damaged else ()
        return [block for block in blocks if block.data is None and block.ref and block.ref.pack in damaged]

    def _compactor(self, table: KeyTable) -> Compactor:
        from participant.snapshots.keys.compaction import Compactor

        return Compactor(table, self._writer.new_scratch, self._writer.capturer.limits)

    async def _compact(self, table: KeyTable) -> None:
        from participant.snapshots.keys.compaction import due_for_merge

        try:
            async with self._compacting:
                for block in self._damaged_blocks(table.settle()):
                    await self._salvage(block)
                if self._has_expired(table.settle()) or self._has_deletions(table):
                    await self._sweep(table)
                while segments := due_for_merge(table.settle()):
                    await self._run(self._compactor(table).merge(segments))
        except StoreError as error:
            log.warning("cannot compact the idempotency keys; retrying after the next epoch: %s", error)

    async def _salvage(self, block: Block) -> None:
        """Load a block of a damaged pack, so that the next epoch writes it again."""
        try:
            block.data = self.read_local(block) or await self._read(block)
        except (ObjectCorrupt, ObjectMissing) as error:
            log.error("some old replies are lost, but their calls will not run again: %s", error)  # noqa: TRY400
            block.data = EMPTY_BLOCK

    async def _sweep(self, table: KeyTable) -> None:
        from participant.snapshots.keys import retention

        runs = table.settle()
        keeps = None
        if self._has_expired(runs):
            if self._keep_seconds is None:
                # Released versions also recognized all input that the log retained, for example after a savepoint.
                displacing = KEYS_DISPLACING + self._logged_inputs()
                steps = retention.by_age_and_count([segment.run for segment in runs], self._cutoff(), displacing)
                keeps = await self._writer.in_slices(steps)
            else:
                keeps = retention.by_age(self._cutoff())
            self._next_expiry = self._clock.earliest() + self._lifetime / _SWEEPS_PER_LIFETIME
        self._sweep_debt += max(table.count, _SWEPT_PER_EPOCH // 8)
        await self._run(self._compactor(table).sweep(runs, keeps))

    async def _run(self, steps: Steps) -> None:
        """Run a compaction in time slices, and read the blocks that it asks for."""
        data = None
        while (block := await self._writer.in_slices(_until_request(steps, data))) is not None:
            data = await self._read(block)


def _until_request(steps: Steps, data: bytes | None) -> Generator[None, None, Block | None]:
    """Send `data`, and continue until a block is needed. Returns None when the work is finished."""
    try:
        request = steps.send(data)
        while request is None:
            yield
            request = next(steps)
    except StopIteration:
        return None
    return request
