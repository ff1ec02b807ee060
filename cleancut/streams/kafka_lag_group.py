"""Copies a source's offsets to a consumer group, so that Kafka's tools show its lag.

Nothing depends on the copy, so it is made in the background, and a failure never holds up reading. It has a consumer of
its own, which never joins the group; the broker refuses its commits while the group has members. An `AdminClient` could
commit too, but does not find the group's coordinator again after a broker's restart.
"""

from __future__ import annotations

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final

from confluent_kafka import Consumer, KafkaException, TopicPartition

if TYPE_CHECKING:
    from cleancut.streams.kafka_settings import KafkaSettings
    from cleancut.streams.kafka_topic import KafkaTopic

log = logging.getLogger("cleancut.streams")

_RETRY_SECONDS: Final = 1.0
_CLOSE_SECONDS: Final = 1.0
"""How long a stop waits for the last commit. A participant gives a source 2 s to close."""
_SETTINGS: Final = {
    "group.protocol": "classic",
    # Outside a group, this only limits how long a commit waits for the coordinator.
    "session.timeout.ms": 5_000,
    # The process cannot exit while a commit waits for a frozen broker. The client wants a shorter wait for fetches.
    "socket.timeout.ms": 5_000,
    "fetch.wait.max.ms": 100,
}


class LagGroup:
    def __init__(self, settings: KafkaSettings, topic: KafkaTopic, name: str) -> None:
        self._topic = topic
        self._name = name
        self._consumer = Consumer(settings.for_consumer(name, reset="error") | _SETTINGS | {"group.id": name})
        self._thread = ThreadPoolExecutor(1, f"group {name}")
        self._pending: dict[int, int] = {}
        self._is_failing = False
        self._committing: asyncio.Task[None] | None = None

    def note(self, partition: int, next_offset: int) -> None:
        self._pending[partition] = next_offset
        if self._committing is None or self._committing.done():
            self._committing = asyncio.create_task(self._commit_while_pending(), name=f"commit to {self._name}")

    async def _commit_while_pending(self) -> None:
        while self._pending:
            offsets = dict(self._pending)
            try:
                await asyncio.wrap_future(self._thread.submit(self._commit, offsets))
            except KafkaException as error:
                if not self._is_failing:
                    reason = self._topic.explain(error)
                    log.warning("group %s shows a stale lag, because a commit has failed: %s", self._name, reason)
                self._is_failing = True
                await asyncio.sleep(_RETRY_SECONDS)
            else:
                if self._is_failing:
                    log.info("group %s shows the current lag again", self._name)
                self._is_failing = False
                self._pending = dict(self._pending.items() - offsets.items())

    def _commit(self, offsets: dict[int, int]) -> None:
        partitions = [TopicPartition(self._topic.name, partition, offset) for partition, offset in offsets.items()]
        errors = []
        try:
            errors += [result.error for result in self._consumer.commit(offsets=partitions, asynchronous=False)]
        except KafkaException as error:
            errors.append(error.args[0])
        # Polling runs the callbacks for OAuth tokens, and tells why the coordinator was not found.
        reported = [message.error() for message in self._consumer.consume(100, 0)]
        if failures := [error for error in errors if error is not None]:
            raise KafkaException((reported or failures)[0])

    async def close(self) -> None:
        if self._committing is not None:
            await asyncio.wait([self._committing], timeout=_CLOSE_SECONDS)
            self._committing.cancel()
        if self._pending:
            log.warning("group %s shows a stale lag, because the broker has not confirmed the last commit", self._name)
        # A commit may still wait for the broker, so the thread ends by itself.
        self._thread.submit(self._consumer.close)
        self._thread.shutdown(wait=False)
