"""Detects the end of tasks, by the rules of `coordinator.leader.task_watch`, and drives cancellations to their end.

One loop serves all waits, so they share its probes and epochs. It runs only while there is a wait. Nothing here is
replicated: after a change of leader, requesters ask again, and open cancellations are found in the ledger.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeAlias

from coordinator.leader.task_watch import Barrier, TaskWatch
from coordinator.runtime.tasks.members import Coordinator, has_pending, probe
from protocol.control.operator_requests import ProbeTasks
from protocol.control.tasks import CANCELLED
from protocol.epochs.stored import read_outline
from protocol.errors import Refused, describe
from protocol.limits import TASKS_PER_PROBE_MAX
from protocol.offline.task_census import Remaining, TaskCensus

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Coroutine

    from coordinator.ledger import EpochRecord
    from protocol.ports import ObjectStore

log = logging.getLogger("cleancut.tasks")

_POLL_SECONDS_MIN: Final = 0.02
_POLL_SECONDS_MAX: Final = 0.5
_EPOCH_PATIENCE_NS: Final = 10_000_000_000
_CENSUS_SECONDS: Final = 600.0
_WOKEN_PER_PROBE: Final = 1_000
_INTERRUPTED_MAX: Final = 4_096

Until: TypeAlias = Literal["finished", "answer", "work", "quiet"]
"""What else ends a wait. ``answer``: any sign that the task has not finished. ``quiet``: a probe that finds no work.

``work`` is like ``answer``, but a member that does not respond is no such sign.
"""


class Verdict(NamedTuple):
    """What a consistent cut says about a task."""

    incarnation: int
    epoch: int
    remaining: Remaining
    seen: bool = False
    """Work of the task was seen in this incarnation."""


class _Waiter(NamedTuple):
    future: asyncio.Future[Verdict | None]
    until: Until


class Detector:
    """The waits of one coordinator. `spawn` runs a coroutine in the background."""

    def __init__(
        self, coordinator: Coordinator, store: ObjectStore, spawn: Callable[[Coroutine[Any, Any, None]], object]
    ) -> None:
        self._coordinator = coordinator
        self._ledger = coordinator.leader.ledger
        self._store = store
        self._spawn = spawn
        self._census = TaskCensus(store)
        self._census_lock = asyncio.Lock()
        self._waiters: dict[TaskWatch, _Waiter] = {}
        self._interrupted: dict[tuple[str, str], TaskWatch] = {}
        """The waits of HTTP clients between two polls, by token and id, oldest first."""
        self._acknowledged: set[str] = set()
        """Cancelled tasks of which all members knew at the last probe."""
        self._to_wake: dict[str, None] = {}
        """Agents that have a timer of a cancelled task. Their hosts cannot see it while they sleep."""
        self._wakeup = asyncio.Event()
        self._running = False
        self._requesting = False
        self.read_failure = ""
        """Why the last epoch could not be read, if so."""

    async def wait(self, token: str, *, until: Until = "finished", wait_id: str = "") -> Verdict | None:
        """Wait until an epoch has no work of a task.

        It may end sooner, as `until` says. It returns None if a probe has ended it.
        A `wait_id` continues the interrupted wait with the same id, with its barrier and its backoff.

        Raises:
            Refused: This coordinator no longer leads.
        """
        watch = self._interrupted.pop((token, wait_id), None) or TaskWatch(token)
        waiter = self._waiters[watch] = _Waiter(asyncio.get_running_loop().create_future(), until)
        self.wake()
        if not self._running:
            self._running = True
            self._spawn(self._run())
        try:
            return await waiter.future
        except asyncio.CancelledError:
            if wait_id:
                self._interrupted[token, wait_id] = watch
                if len(self._interrupted) > _INTERRUPTED_MAX:
                    del self._interrupted[next(iter(self._interrupted))]
            raise
        finally:
            self._waiters.pop(watch, None)

    def is_interrupted(self, token: str, wait_id: str) -> bool:
        """Whether `wait` would continue an earlier wait."""
        return (token, wait_id) in self._interrupted

    def wake(self) -> None:
        """Start the next round soon."""
        self._wakeup.set()

    async def count(self, epoch: EpochRecord, tokens: Collection[str]) -> dict[str, Remaining] | None:
        """Return what a committed epoch has of these tasks, or None if it cannot be read now."""

        def read() -> dict[str, Remaining]:
            return self._census.count(read_outline(self._store, epoch.epoch, expected=epoch.manifest), tokens)

        try:
            async with self._census_lock:
                remaining = await self._coordinator.in_thread(read, _CENSUS_SECONDS)
        except Exception as error:  # noqa: BLE001 - a user's store may raise anything
            if not self.read_failure:
                log.warning("cannot tell from epoch %d whether tasks have finished: %s", epoch.epoch, describe(error))
            self.read_failure = f"epoch {epoch.epoch} cannot be read: {describe(error)}"
            return None
        self.read_failure = ""
        return remaining

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        interval = _POLL_SECONDS_MIN
        while self._waiters and self._coordinator.leader.leading:
            self._wakeup.clear()
            began = loop.time()
            await self._probe(list(self._waiters))
            probe_seconds = loop.time() - began
            await self._examine_epoch()
            self._request_epoch()
            # A probe scans the mailboxes of its tasks, so it must not take up most of their time.
            await asyncio.sleep(min(max(_POLL_SECONDS_MIN, 4 * probe_seconds), _POLL_SECONDS_MAX))
            with suppress(TimeoutError):
                async with asyncio.timeout(interval):
                    await self._wakeup.wait()
            interval = _POLL_SECONDS_MIN if self._wakeup.is_set() else min(1.5 * interval, _POLL_SECONDS_MAX)
        self._running = False
        for waiter in self._waiters.values():
            if not waiter.future.done():
                waiter.future.set_exception(Refused("not-leader", "the leader has changed; try again"))

    async def _probe(self, watches: list[TaskWatch]) -> None:
        acknowledged: set[str] = set()
        for start in range(0, len(watches), TASKS_PER_PROBE_MAX):
            batch = watches[start : start + TASKS_PER_PROBE_MAX]
            tokens = tuple(dict.fromkeys(watch.token for watch in batch))
            cancelled = [token for token in tokens if self._is_cancelled(token)]
            wake = tuple(islice(self._to_wake, _WOKEN_PER_PROBE))
            for agent in wake:
                del self._to_wake[agent]
            known_to_all = tuple(token for token in cancelled if token in self._acknowledged)
            answers = await probe(self._coordinator, ProbeTasks(tokens=tokens, acknowledged=known_to_all, wake=wake))
            complete = not answers.unanswered
            if complete:
                # Each member received the cancellation before this probe, on the same connection.
                acknowledged.update(cancelled)
            barrier = Barrier(answers.incarnation, answers.topology, self._ledger.state.epoch)
            for watch in batch:
                has_work = has_pending(answers, watch.token)
                watch.probed(barrier, complete=complete, has_work=has_work)
                self._report(watch, "quiet" if complete and not has_work else "answer", None)
                if has_work:
                    self._report(watch, "work", None)
        self._acknowledged = acknowledged

    async def _examine_epoch(self) -> None:
        epoch = self._ledger.epochs.get(self._ledger.state.committed)
        if epoch is None:
            return
        watches = [watch for watch in self._waiters if watch.can_decide(epoch)]
        if not watches:
            return
        counts = await self.count(epoch, [watch.token for watch in watches])
        if counts is None or epoch.incarnation != self._ledger.state.incarnation:
            return
        for watch in watches:
            remaining = counts[watch.token]
            if remaining.has_work:
                watch.found_work(epoch, asyncio.get_running_loop().time())
            if self._is_cancelled(watch.token):
                control = self._ledger.state.tasks[watch.token]
                self._to_wake.update(dict.fromkeys(filter(control.covers, remaining.timers)))
            verdict = Verdict(epoch.incarnation, epoch.epoch, remaining, watch.seen_in == epoch.incarnation)
            self._report(watch, "answer" if remaining.has_work else "finished", verdict)
            self._report(watch, "work", verdict)

    def _report(self, watch: TaskWatch, event: Until, verdict: Verdict | None) -> None:
        waiter = self._waiters.get(watch)
        if waiter is not None and not waiter.future.done() and event in {"finished", waiter.until}:
            del self._waiters[watch]
            waiter.future.set_result(verdict)

    def _request_epoch(self) -> None:
        async def request() -> None:
            # After a refusal, a later round asks again.
            await self._coordinator.trigger_epoch("to detect the end of a task", _EPOCH_PATIENCE_NS)
            self._requesting = False

        now = asyncio.get_running_loop().time()
        if self._requesting or self._ledger.epochs.open():
            return
        if any(watch.wants_epoch(now) for watch in self._waiters):
            self._requesting = True
            self._spawn(request())

    def _is_cancelled(self, token: str) -> bool:
        control = self._ledger.state.tasks.get(token)
        return control is not None and control.mode == CANCELLED
