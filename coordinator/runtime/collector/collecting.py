"""Runs the store's garbage collection jobs in slices on worker threads, and logs the result of each round."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final, cast

from coordinator.leader.collector_jobs import Failed, Job, Outcome
from protocol.history.compaction import CompactionJob
from protocol.limits import REPACK_BYTES_MIN

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator

    from coordinator.leader.events import RoundEnded
    from coordinator.runtime.collector.work import StoreWork
    from protocol.ports import ObjectStore

    _InThread = Callable[[Callable[[], Outcome | None]], Awaitable[Outcome | None]]

log = logging.getLogger("cleancut.collector")

_STEPS_AT_ONCE: Final = 8
"""Store requests per slice: few enough to finish within the timeout even on a slow store."""


class CollectorRunner:
    """The driver's side of the collector.

    Args:
        store: The cluster's object store.
        in_thread: Runs blocking work on threads that epochs do not use. Raises `TimeoutError`.
        for_history: Likewise, on separate threads, so that hanging history I/O cannot block the deletion of old epochs.
    """

    def __init__(self, store: ObjectStore, in_thread: _InThread, for_history: _InThread) -> None:
        self._store = store
        self._in_thread = in_thread
        self._for_history = for_history
        self._work: StoreWork | None = None
        self.repack_bytes_min = REPACK_BYTES_MIN
        self.counts = dict.fromkeys(("rounds", "failures", "epochs", "objects", "repacked", "freed_bytes"), 0)

    async def run(self, job: Job) -> Outcome:
        """Run one job and return its outcome."""
        from coordinator.runtime.collector.work import StoreWork

        self._work = self._work or StoreWork(self._store, repack_bytes_min=self.repack_bytes_min)
        steps = self._work.steps(job)
        outcome = None
        in_thread = self._for_history if isinstance(job, CompactionJob) else self._in_thread
        try:
            while outcome is None:
                outcome = await in_thread(partial(_slice, steps))
        except TimeoutError:
            outcome = Failed("the store does not answer")
        except Exception as error:
            # The cause is in the shared store, so crashing here would crash every later leader too.
            log.exception("garbage collection of the store failed")
            return Failed(ascii(error))
        if isinstance(job, CompactionJob) and isinstance(outcome, Failed):
            self.counts["failures"] += 1
            log.warning("history compaction failed and will be retried: %s", outcome.cause)
        return outcome

    def ended(self, round_: RoundEnded) -> None:
        """Count and log a round."""
        result = round_.result
        self.counts["rounds"] += 1
        if not result["ok"]:
            self.counts["failures"] += 1
            level = logging.DEBUG if round_.again else logging.WARNING
            log.log(level, "store cleanup failed and will be retried: %s", result["sentence"])
            return
        for name in ("epochs", "objects", "repacked"):
            self.counts[name] += len(result[name])
        self.counts["freed_bytes"] += result["freed_bytes"]
        if result["freed_bytes"]:
            log.info(
                "removed %d epochs and %d bytes; %d are kept",
                len(result["epochs"]),
                result["freed_bytes"],
                result["kept"],
            )


def _slice(steps: Generator[None, None, Outcome]) -> Outcome | None:
    try:
        for _ in range(_STEPS_AT_ONCE):
            next(steps)
    except StopIteration as end:
        return cast("Outcome", end.value)
    return None
