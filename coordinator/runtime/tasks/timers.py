"""Finds the timers of tasks in epochs. Hosts do not see those of sleeping agents, and the history may have expired."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from protocol.control.tasks import BulkResult, DeletedTimer, LeftTimer
from protocol.envelope import Envelope, task_of
from protocol.epochs.stored import read_outline
from protocol.errors import SnapshotError
from protocol.headers import CLEANUP, labels_in
from protocol.limits import TASK_ITEMS_SHOWN_MAX
from protocol.offline.reader import EpochReader
from protocol.offline.task_census import Remaining, all_timers

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from coordinator.ledger import EpochRecord
    from coordinator.runtime.tasks.detector import Detector
    from coordinator.runtime.tasks.members import Coordinator
    from protocol.ports import ObjectStore

_EPOCH_SECONDS: Final = 15
"""Tasks are often cancelled while something is broken, so a cancellation does not wait long for its epoch."""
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

    async def add_to_cancellation(self, result: BulkResult, labels: Mapping[str, str]) -> None:
        """Add the timers that a preview would delete, and those with the selected labels that stay.

        If they cannot be read, their count stays None.
        """
        if result.dry_run and not result.tasks:
            result.timer_count = None if result.unanswered else 0
        would_delete = result.dry_run and bool(result.tasks)
        if not (would_delete or labels):
            return
        with suppress(SnapshotError, TimeoutError):
            epoch = await self._take_epoch("to preview a cancellation" if result.dry_run else "after a cancellation")
            if epoch is None:
                return
            if would_delete:
                await self._add_deleted(result, epoch)
            if labels:
                await self._add_left(result, epoch, labels)

    async def _add_deleted(self, preview: BulkResult, epoch: EpochRecord) -> None:
        if (remaining := await self._detector.count(epoch, preview.tasks)) is not None:
            first = islice(self._read(epoch, remaining), TASK_ITEMS_SHOWN_MAX)
            preview.timers = await self._coordinator.in_thread(lambda: list(first), _READ_SECONDS)
            preview.timer_count = sum(sum(work.timers.values()) for work in remaining.values())

    async def _add_left(self, result: BulkResult, epoch: EpochRecord, labels: Mapping[str, str]) -> None:
        """A timer with ``task=True`` is a task without a turn so far, so no search of the history selects it."""
        cancelled = {*result.tasks, *(token for token, task in self._ledger.state.tasks.items() if task.cancels_all)}

        def is_left(timer: Envelope) -> bool:
            if not labels.items() <= labels_in(timer.headers).items():
                return False
            return task_of(timer) not in cancelled or CLEANUP in timer.headers

        def read() -> tuple[list[LeftTimer], int]:
            outline = read_outline(self._store, epoch.epoch, expected=epoch.manifest)
            left = filter(is_left, all_timers(self._store, outline))
            first = [
                LeftTimer(timer.target, timer.type, _key_of(timer), "" if CLEANUP in timer.headers else task_of(timer))
                for timer in islice(left, TASK_ITEMS_SHOWN_MAX)
            ]
            return first, len(first) + sum(1 for _ in left)

        result.left_timers, result.left_timer_count = await self._coordinator.in_thread(read, _READ_SECONDS)

    async def _take_epoch(self, reason: str) -> EpochRecord | None:
        async with asyncio.timeout(_EPOCH_SECONDS):
            result = await self._coordinator.trigger_epoch(reason, _EPOCH_SECONDS * 10**9)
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
                    yield DeletedTimer(agent, message.type, _key_of(message))


def _key_of(message: Envelope) -> str:
    return "" if message.timer is None else message.timer.key
