"""Finds the timers of tasks in epochs. Hosts do not see those of sleeping agents, and the history may have expired."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from protocol.control.tasks import DeletedTimer
from protocol.envelope import task_of
from protocol.epochs.stored import read_outline
from protocol.errors import SnapshotError
from protocol.limits import TASK_ITEMS_SHOWN_MAX
from protocol.offline.reader import EpochReader

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from coordinator.ledger import EpochRecord
    from coordinator.runtime.tasks.detector import Detector
    from coordinator.runtime.tasks.members import Coordinator
    from protocol.control.tasks import BulkResult
    from protocol.offline.task_census import Remaining
    from protocol.ports import ObjectStore

_EPOCH_SECONDS: Final = 15
"""Tasks are often cancelled while something is broken, so a preview does not wait long for its epoch."""
_READ_SECONDS: Final = 60.0
_POLL_SECONDS: Final = 0.05
_LIST_SECONDS: Final = 3.0
"""The first census of a large cluster takes longer. It continues, and later lists use its cache."""
_LISTS_AT_ONCE: Final = 8


class TaskTimers:
    """The leader's questions about the timers of tasks."""

    def __init__(self, coordinator: Coordinator, store: ObjectStore, detector: Detector) -> None:
        self._coordinator = coordinator
        self._ledger = coordinator.leader.ledger
        self._store = store
        self._detector = detector
        self._counting: set[asyncio.Task[dict[str, Remaining] | None]] = set()

    async def in_last_epoch(self, tokens: Collection[str]) -> dict[str, dict[str, int]] | None:
        """Return the number of timers by task and agent, or None if that is not known in time for a list."""
        epoch = self._ledger.epochs.get(self._ledger.lineage.recovery_epoch)
        if epoch is None or not tokens:
            return {}
        if len(self._counting) >= _LISTS_AT_ONCE:
            return None
        counting = asyncio.create_task(self._detector.count(epoch, tokens))
        self._counting.add(counting)
        counting.add_done_callback(self._counting.discard)
        await asyncio.wait([counting], timeout=_LIST_SECONDS)
        remaining = counting.result() if counting.done() else None
        return None if remaining is None else {token: work.timers for token, work in remaining.items()}

    async def add_to_preview(self, preview: BulkResult) -> None:
        """Add the timers that a cancellation would delete. If they cannot be read, their count stays None."""
        if not preview.tasks:
            preview.timer_count = None if preview.unanswered else 0
            return
        with suppress(SnapshotError, TimeoutError):
            epoch = await self._take_epoch()
            if epoch is None or (remaining := await self._detector.count(epoch, preview.tasks)) is None:
                return
            first = islice(self._read(epoch, remaining), TASK_ITEMS_SHOWN_MAX)
            preview.timers = await self._coordinator.in_thread(lambda: list(first), _READ_SECONDS)
            preview.timer_count = sum(sum(work.timers.values()) for work in remaining.values())

    async def _take_epoch(self) -> EpochRecord | None:
        async with asyncio.timeout(_EPOCH_SECONDS):
            result = await self._coordinator.trigger_epoch("to preview a cancellation", _EPOCH_SECONDS * 10**9)
            if not result["ok"]:
                return None
            while (epoch := self._ledger.epochs.get(result["epoch"])) is not None and epoch.open:  # noqa: ASYNC110 - rare
                await asyncio.sleep(_POLL_SECONDS)
        return epoch if epoch is not None and epoch.kept else None

    def _read(self, epoch: EpochRecord, tasks: Mapping[str, Remaining]) -> Iterator[DeletedTimer]:
        reader = EpochReader(self._store, read_outline(self._store, epoch.epoch, expected=epoch.manifest))
        for agent in sorted({agent for work in tasks.values() for agent in work.timers}):
            for _, message in reader.timers(agent):
                if task_of(message) in tasks:
                    yield DeletedTimer(agent, message.type, "" if message.timer is None else message.timer.key)
