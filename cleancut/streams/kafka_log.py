"""One worker's connection to a Kafka topic: a single consumer, whose records are sorted into a buffer per partition.

The consumer is used only in its own thread, and the buffers only on the event loop. A partition whose buffer stays
full is unassigned until that is empty, so it neither fills the memory nor holds up the others.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from functools import partial
from typing import Any, Final

from confluent_kafka import Consumer, KafkaException, TopicPartition

from cleancut.streams.kafka_lag_group import LagGroup
from cleancut.streams.kafka_settings import KafkaSettings
from cleancut.streams.kafka_topic import KafkaTopic
from cleancut.streams.records import READ_BYTES_MAX, Chunk, Cursor, Record, RecordsGone, Split
from participant.sinks.threads import OwnThread

_MESSAGES_AT_ONCE: Final = 5_000
_BUFFERED_RECORDS_MAX: Final = 10_000
_POLL_SECONDS: Final = 0.25
"""The longest delay of a change of the assignment."""
_LONG_TRANSACTION_SECONDS: Final = 3.0
"""A busy producer nearly always has a transaction open. Only one that lasts this long is shown."""


def _before(offset: int) -> Cursor:
    return Cursor(offset - 1, offset - 1)


class _Buffer:
    """The records of one partition from offset `start` up to `end`."""

    def __init__(self, split: str, start: int) -> None:
        self.split = split
        self.start = self.end = start
        self.records: list[Record] = []
        self.size = 0
        self.error: Exception | None = None
        self.is_assigned = True
        self.filled = asyncio.Event()

    @property
    def is_full(self) -> bool:
        return self.size > 2 * READ_BYTES_MAX or len(self.records) > _BUFFERED_RECORDS_MAX

    def take(self, limit: int) -> Chunk:
        count = min(limit, len(self.records))
        if self.size > READ_BYTES_MAX:
            count = min(count, 1 + len(self.records) * READ_BYTES_MAX // self.size)
        records = self.records[:count]
        del self.records[:count]
        if self.records:
            self.size -= sum([len(record.value) for record in records if record.value])
            self.start = records[-1].offset + 1
        else:
            self.size = 0
            self.start = self.end
        return Chunk(records, _before(self.start))


class KafkaLog:
    """Implements `cleancut.streams.Log`."""

    def __init__(self, settings: KafkaSettings, source: str, topic: str, lag_group: str = "") -> None:
        self._topic = KafkaTopic(settings, topic)
        self._topic_id: str | None = None
        """As it was last listed. It is empty if the broker has no topic ids."""
        self._lag_group = LagGroup(settings, self._topic, lag_group) if lag_group else None
        self._consumer = Consumer(settings.for_consumer(source, reset="error"))
        self._thread = OwnThread(f"source {source}")
        self._buffers: dict[int, _Buffer] = {}
        self._assigned: dict[int, _Buffer] = {}
        self._open_transactions: dict[int, tuple[int, float]] = {}
        """Partition -> the offset of its first open transaction, and when that was first listed."""
        self._waiting = 0
        self._drained = asyncio.Event()
        self._fetching: asyncio.Task[None] | None = None

    async def splits(self) -> dict[str, Split]:
        topic_id, problems = await self._topic.describe()
        available = [partition for partition, problem in problems.items() if not problem]
        # Asked first, so that a record which arrives between the two requests does not look held back.
        watermarks = await self._topic.high_watermarks(available)
        ends = await self._topic.committed_ends(available)
        if topic_id != self._topic_id:
            self._topic_id = topic_id
            self._buffers.clear()
        identity = f"topic {self._topic.name}"
        if topic_id:
            identity += f" with id {topic_id}"
        splits = {}
        for partition, problem in problems.items():
            end = ends.get(partition, problem)
            if isinstance(end, str):
                splits[str(partition)] = Split(_before(0), identity, problem=end)
            else:
                held_back = self._track_held_back(partition, end, watermarks[partition])
                splits[str(partition)] = Split(_before(end), identity, held_back=held_back)
        return splits

    def _track_held_back(self, partition: int, end: int, watermark: int | str) -> int:
        """Note an open transaction, and return `Split.held_back`."""
        now = time.monotonic()
        offset, since = self._open_transactions.pop(partition, (end, now))
        if isinstance(watermark, str) or watermark <= end:
            return 0
        if offset != end:
            since = now
        self._open_transactions[partition] = (end, since)
        return watermark - end if now - since >= _LONG_TRANSACTION_SECONDS else 0

    async def advanced(self, split: str, cursor: Cursor) -> None:
        """Copy the position to ``lag_group``, if the source has one."""
        if self._lag_group is not None:
            self._lag_group.note(int(split), cursor.offset + 1)

    async def read(self, split: str, after: Cursor | None, limit: int) -> Chunk:
        partition = int(split)
        if after is None:
            return Chunk([], _before(await self._topic.first_offset(partition)))
        start = after.offset + 1
        buffer = self._buffers.get(partition)
        if buffer is None or buffer.start != start or not (buffer.is_assigned or buffer.records):
            await self._require_offset(partition, start)
            buffer = self._buffers[partition] = _Buffer(split, start)
        try:
            await self._fill(buffer)
        except BaseException:
            self._buffers.pop(partition, None)
            raise
        self._drained.set()
        return buffer.take(limit)

    async def _require_offset(self, partition: int, offset: int) -> None:
        where = f"partition {partition} of {self._topic.name}"
        first = await self._topic.first_offset(partition)
        end = await self._topic.high_watermark(partition)
        # Asked last, so that both offsets belong to the listed topic. The next listing stops the split for a new id.
        topic_id, _ = await self._topic.describe()
        if self._topic_id not in {None, topic_id}:
            raise ConnectionError(f"topic {self._topic.name} was created again")
        if offset < first:
            raise RecordsGone(f"offsets {offset} to {first - 1} in {where} were deleted before they were read")
        if offset > end:
            reason = f"{where} ends before offset {end}, but {offset - 1} was read: it was truncated or created again"
            # With an id, a new topic is a new identity. So this is the old one, whose records were all read.
            raise RecordsGone(reason, resume=_before(end) if topic_id else None, reuses_positions=True)

    async def _fill(self, buffer: _Buffer) -> None:
        self._waiting += 1
        try:
            while buffer.start == buffer.end:
                if buffer.error is not None:
                    await self._require_offset(int(buffer.split), buffer.start)
                    raise ConnectionError(self._topic.explain(buffer.error))
                if self._fetching is None or self._fetching.done():
                    self._fetching = asyncio.create_task(self._fetch(), name=f"fetch {self._topic.name}")
                buffer.filled.clear()
                await buffer.filled.wait()
        finally:
            self._waiting -= 1

    async def _fetch(self) -> None:
        while self._waiting:
            await self._unassign_full()
            wanted = {number: buffer for number, buffer in self._buffers.items() if buffer.is_assigned}
            try:
                self._sort(await self._thread.run(partial(self._consume, wanted)), wanted)
            except Exception as error:  # noqa: BLE001 - the waiting reads raise it
                for buffer in wanted.values():
                    buffer.error = error
            for buffer in wanted.values():
                if buffer.start != buffer.end or buffer.error is not None:
                    buffer.filled.set()
            await asyncio.sleep(0)  # lets the satisfied reads return

    async def _unassign_full(self) -> None:
        def full() -> list[_Buffer]:
            return [buffer for buffer in self._buffers.values() if buffer.is_assigned and buffer.is_full]

        # Unassigning discards what the client has prefetched, so a reader that keeps up gets a moment first.
        with suppress(TimeoutError):
            async with asyncio.timeout(_POLL_SECONDS):
                while full():
                    self._drained.clear()
                    await self._drained.wait()
        for buffer in full():
            buffer.is_assigned = False

    def _consume(self, wanted: dict[int, _Buffer]) -> list[Any]:
        consumer = self._consumer
        for number, buffer in list(self._assigned.items()):
            if wanted.get(number) is not buffer:
                consumer.incremental_unassign([TopicPartition(self._topic.name, number)])
                del self._assigned[number]
        for number in wanted.keys() - self._assigned.keys():
            consumer.incremental_assign([TopicPartition(self._topic.name, number, wanted[number].end)])
            self._assigned[number] = wanted[number]
        # `consume` waits until it has as many messages as it was asked for.
        first = consumer.poll(_POLL_SECONDS)
        return [] if first is None else [first, *consumer.consume(_MESSAGES_AT_ONCE - 1, 0)]

    def _sort(self, messages: list[Any], buffers: dict[int, _Buffer]) -> None:
        for message in messages:
            error = message.error()
            # The client looks up its group's coordinator although it never joins, and reports that as partition 0.
            if error is not None and error.name() == "GROUP_AUTHORIZATION_FAILED":
                continue
            buffer = buffers.get(message.partition())
            if buffer is None and error is not None:
                raise KafkaException(error)
            # The client may skip what it cannot decode, so nothing after an error counts.
            if buffer is None or buffer.error is not None:
                continue
            offset = message.offset()
            if error is not None:
                if error.name() == "_PARTITION_EOF" and offset >= buffer.end:
                    buffer.end = offset  # passes transaction markers and aborted records
                else:
                    buffer.error = KafkaException(error)
            elif offset >= buffer.end:
                headers = message.headers()
                _, milliseconds = message.timestamp()
                record = Record(
                    message.key(),
                    message.value(),
                    buffer.split,
                    offset,
                    offset,
                    dict(headers) if headers else {},
                    milliseconds / 1000 if milliseconds >= 0 else None,
                )
                buffer.records.append(record)
                buffer.size += len(message)
                buffer.end = offset + 1

    async def close(self) -> None:
        if self._fetching is not None:
            self._fetching.cancel()
        if self._lag_group is not None:
            await self._lag_group.close()
        await self._thread.run(self._consumer.close)
        self._thread.close()
