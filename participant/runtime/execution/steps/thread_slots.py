"""Limits the threads that run synchronous step functions.

A step reserves a *slot* before it is claimed in the effect ledger, so that it can start right after the claim.

A slot is held until the function returns, even if nobody waits for it any more. A function gives up its slot
when it calls, asks or sleeps, which may take days, and when a step nested in it needs a slot or is suspended.
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from participant.agents.admission.fair_queue import FairQueue, Flow
from participant.runtime.base.threads import DaemonThreads
from protocol.limits import STEP_THREADS_MAX

log = logging.getLogger("cleancut.participant.steps")

_WARN_SECONDS: Final = 60.0
"""Log a warning once the queue has been non-empty for this long."""
STEP_POOL: Final = DaemonThreads(None, "participant-step")
"""Bounded by the slots. Separate from the loop's pool, so that hanging steps cannot block log writes."""
os.register_at_fork(after_in_child=STEP_POOL.reset)


class Slot:
    """The right to run one function in a thread, or a place in the queue for that."""

    __slots__ = ("_abandoned", "_loop", "_running", "_slots", "granted", "held", "step")

    def __init__(self, slots: ThreadSlots, step: str) -> None:
        self._slots = slots
        self._loop = asyncio.get_running_loop()
        self._running = False
        self._abandoned = False
        self.step = step
        self.held = False
        self.granted: asyncio.Future[None] | None = None
        """Resolves when the wait in the queue ends. None if a slot was free immediately."""

    @property
    def is_reserved(self) -> bool:
        """Whether the slot is held, and no earlier attempt has used it."""
        return self.held and not self._abandoned

    async def run[T](self, work: Callable[[], T]) -> T:
        """Wait for the slot, run a function in a thread, and release the slot."""
        try:
            if not self.held and self.granted is not None:
                await self.granted
            return await self._loop.run_in_executor(STEP_POOL, self._in_thread, work)
        finally:
            self.release()

    def _in_thread[T](self, work: Callable[[], T]) -> T:
        self._running = True
        try:
            return work()
        finally:
            # `release` uses the two flags in the opposite order, so at least one side frees the slot.
            self._running = False
            if self._abandoned:
                with suppress(RuntimeError):  # the loop is closed, so nobody waits for a slot
                    self._loop.call_soon_threadsafe(self.release_early, context=contextvars.Context())

    def release(self) -> None:
        """Leave the queue, or free the slot as soon as its function is not running. It is safe to call this twice."""
        self._abandoned = True
        if not self._running:
            self._slots.free(self)

    def release_early(self) -> None:
        """Free the slot even if its function still runs."""
        self._slots.free(self)


class ThreadSlots:
    """The slots of one participant, shared fairly between kinds and tenants."""

    def __init__(self) -> None:
        self._held = 0
        self._queue: dict[Slot, asyncio.Future[None]] = {}
        self._urgent: list[Slot] = []
        self._others: FairQueue[Slot] = FairQueue()
        """These two decide the order of `_queue`. Entries that have left it are skipped."""
        self._warning: asyncio.TimerHandle | None = None

    def request(self, step: str, flow: Flow | None = None, *, urgent: bool = False) -> Slot:
        """Take a slot, or join the queue. An `urgent` request goes first: a claimed step depends on it."""
        slot = Slot(self, step)
        if self._held < STEP_THREADS_MAX:
            self._held += 1
            slot.held = True
            return slot
        loop = asyncio.get_running_loop()
        slot.granted = self._queue[slot] = loop.create_future()
        if urgent or flow is None:
            self._urgent.append(slot)
        else:
            self._others.push(flow, slot)
        if self._warning is None:
            self._warning = loop.call_later(_WARN_SECONDS, self._warn, context=contextvars.Context())
        return slot

    def free(self, slot: Slot) -> None:
        """Take a slot back, and pass it to the next step in the queue."""
        self._queue.pop(slot, None)
        if slot.held:
            slot.held = False
            self._held -= 1
        while self._held < STEP_THREADS_MAX and (waiting := self._next()) is not None:
            granted = self._queue.pop(waiting, None)
            if granted is not None and not granted.done():
                self._held += 1
                waiting.held = True
                granted.set_result(None)
        if self._warning is not None and not self._queue:
            self._warning.cancel()
            self._warning = None

    def _next(self) -> Slot | None:
        if self._urgent:
            return self._urgent.pop()
        flow = self._others.next_flow()
        return None if flow is None else self._others.pop(flow)

    def _warn(self) -> None:
        self._warning = None
        first = next(iter(self._queue))
        log.warning(
            "step %s is still waiting for a thread: all %d are in use by other steps", first.step, STEP_THREADS_MAX
        )
