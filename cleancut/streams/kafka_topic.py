"""What a source asks the brokers about its topic, apart from records. Failures are raised as `ConnectionError`."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from confluent_kafka import (
    IsolationLevel,
    KafkaException,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient, OffsetSpec  # type: ignore[attr-defined]  # documented as public

from cleancut.streams.kafka_settings import TIMEOUT_SECONDS, KafkaSettings

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from concurrent.futures import Future


_EARLIEST: Final = OffsetSpec.earliest()  # type: ignore[no-untyped-call]
_LATEST: Final = OffsetSpec.latest()  # type: ignore[no-untyped-call]
_FIND_BROKERS_SECONDS: Final = 3.0
_MISSING: Final = "it does not exist: create it, or correct topic="
_EXPLANATIONS: Final = {
    "UNKNOWN_TOPIC_OR_PART": _MISSING,
    "_UNKNOWN_TOPIC": _MISSING,
    "TOPIC_AUTHORIZATION_FAILED": "authorization failed: grant this user the rights Read and Describe on the topic",
    "GROUP_AUTHORIZATION_FAILED": "authorization failed: grant this user the right Read on the group",
    "UNKNOWN_MEMBER_ID": "other consumers are members of the group: choose an unused name for lag_group=",
}


class KafkaTopic:
    def __init__(self, settings: KafkaSettings, name: str) -> None:
        self.name = name
        self._settings = settings
        self._admin = AdminClient({**settings.common(), "allow.auto.create.topics": False})
        self._has_failed = False

    async def describe(self) -> tuple[str, dict[int, str]]:
        """Return the topic's id, which is empty on an old broker, and why each partition is unavailable, if it is.

        This also refreshes the client's cache of leaders, in which the other requests may find a stale "unknown topic".
        """
        if self._has_failed:
            self._has_failed = False
            await asyncio.to_thread(self._find_brokers)
        futures = self._admin.describe_topics(TopicCollection([self.name]), request_timeout=TIMEOUT_SECONDS)
        topic = await self._result(futures[self.name])
        has_id = bool(topic.topic_id.get_least_significant_bits())
        problems = {}
        for partition in topic.partitions:
            has_leader = partition.leader is not None and partition.leader.id >= 0
            no_leader = f"partition {partition.id} of {self.name} has no leader: start a broker that has a replica"
            problems[partition.id] = "" if has_leader else no_leader
        return str(topic.topic_id) if has_id else "", problems

    def _find_brokers(self) -> None:
        """Ask any broker which ones are running. The client would keep sending requests to a dead one for minutes."""
        with suppress(KafkaException):  # the next request reports it
            self._admin.list_topics(self.name, timeout=_FIND_BROKERS_SECONDS)

    async def committed_ends(self, partitions: Sequence[int]) -> dict[int, int | str]:
        """Return the offset of each partition's first open transaction, or else its end; or why that is unknown.

        The partitions must have leaders, because the client fails the whole request for one that has none.
        """
        return await self._ends(partitions, IsolationLevel.READ_COMMITTED)

    async def high_watermarks(self, partitions: Sequence[int]) -> dict[int, int | str]:
        """As `committed_ends`, but beyond any open transaction."""
        return await self._ends(partitions, IsolationLevel.READ_UNCOMMITTED)

    async def _ends(self, partitions: Sequence[int], isolation: IsolationLevel) -> dict[int, int | str]:
        if not partitions:
            return {}
        request = {TopicPartition(self.name, partition): _LATEST for partition in partitions}
        futures = self._admin.list_offsets(request, isolation_level=isolation, request_timeout=TIMEOUT_SECONDS)
        await self._wait(futures.values())
        ends: dict[int, int | str] = {}
        for key, future in futures.items():
            error = future.exception()
            ends[key.partition] = future.result().offset if error is None else self.explain(error)
        return ends

    async def first_offset(self, partition: int) -> int:
        """Return the offset at which retention has left the partition's start."""
        return await self._offset(partition, _EARLIEST)

    async def high_watermark(self, partition: int) -> int:
        """Return the offset after the last replicated record, even if that is in an open transaction."""
        return await self._offset(partition, _LATEST)

    async def _offset(self, partition: int, which: OffsetSpec) -> int:
        request = {TopicPartition(self.name, partition): which}
        (future,) = self._admin.list_offsets(request, request_timeout=TIMEOUT_SECONDS).values()
        return int((await self._result(future)).offset)

    def explain(self, error: BaseException) -> str:
        """Describe an error of a client that reads this topic, with the remedy if the set-up is wrong."""
        if not isinstance(error, KafkaException):
            return f"topic {self.name}: {error}"
        return f"topic {self.name}: {_EXPLANATIONS.get(error.args[0].name()) or self._settings.explain(error)}"

    async def _result[T](self, future: Future[T]) -> T:
        await self._wait([future])
        try:
            return future.result()
        except KafkaException as error:
            raise ConnectionError(self.explain(error)) from None

    async def _wait[T](self, futures: Iterable[Future[T]]) -> None:
        results = await asyncio.gather(*map(asyncio.wrap_future, futures), return_exceptions=True)
        if any(isinstance(result, Exception) for result in results):
            self._has_failed = True
        self._admin.poll(0)  # runs the callbacks for errors and OAuth tokens
