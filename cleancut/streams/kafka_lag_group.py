"""Copies a source's offsets to a consumer group, so that Kafka's tools show its lag.

Nothing depends on the copy, so it is made in the background, and a failure never holds up reading.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from cleancut.streams.kafka_topic import KafkaTopic

log = logging.getLogger("cleancut.streams")

_INTERVAL_SECONDS: Final = 1.0
_CLOSE_SECONDS: Final = 2.0
"""How long a stop waits for the last commit."""


class LagGroup:
    def __init__(self, topic: KafkaTopic, name: str) -> None:
        self._topic = topic
        self._name = name
        self._pending: dict[int, int] = {}
        self._is_failing = False
        self._committing: asyncio.Task[None] | None = None

    def note(self, partition: int, next_offset: int) -> None:
        self._pending[partition] = next_offset
        if self._committing is None or self._committing.done():
            self._committing = asyncio.create_task(self._commit_while_pending(), name=f"commit to {self._name}")

    async def _commit_while_pending(self) -> None:
        while self._pending:
            await self._commit()
            await asyncio.sleep(_INTERVAL_SECONDS)

    async def _commit(self) -> None:
        offsets = dict(self._pending)
        try:
            await self._topic.commit(self._name, offsets)
        except ConnectionError as error:
            if not self._is_failing:
                log.warning("group %s shows a stale lag, because a commit has failed: %s", self._name, error)
            self._is_failing = True
            return
        if self._is_failing:
            log.info("group %s shows the current lag again", self._name)
        self._is_failing = False
        self._pending = dict(self._pending.items() - offsets.items())

    async def close(self) -> None:
        if self._committing is not None:
            self._committing.cancel()
        if not self._pending:
            return
        try:
            await asyncio.wait_for(self._commit(), _CLOSE_SECONDS)
        except TimeoutError:
            log.warning("group %s shows a stale lag, because the broker has not confirmed the last commit", self._name)
