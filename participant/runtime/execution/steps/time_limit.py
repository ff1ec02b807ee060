"""The time limit of one call of a step's function.

The limit is in real time, since external services do not follow a test's clock. It counts from when the function
starts: a call that is still waiting for a thread has had no effect, so it must not fail and leave its step in doubt.
"""

from __future__ import annotations

import asyncio
import contextvars
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from participant.runtime.execution.steps.inner import InnerSteps
    from participant.runtime.execution.steps.thread_slots import Slot


_LATE_SECONDS: Final = 1.0


class LateTimers:
    """Creates the timers for long timeouts in batches, up to a second late. Most calls finish first, and need none."""

    def __init__(self) -> None:
        self.waiting: dict[TimeLimit, asyncio.Task[object]] = {}
        self._due = False

    def add(self, limit: TimeLimit, task: asyncio.Task[object]) -> None:
        """Register a started call. It removes itself from `waiting` when it ends."""
        self.waiting[limit] = task
        if not self._due:
            self._due = True
            task.get_loop().call_later(_LATE_SECONDS, self._set, context=contextvars.Context())

    def _set(self) -> None:
        waiting = self.waiting
        self.waiting = {}
        self._due = False
        for limit, task in waiting.items():
            limit.set_timer(task)


class TimeLimit:
    """The timeout of one call, measured from now or from when it gets a thread. `seconds` is None for no timeout."""

    __slots__ = ("_began", "_expired", "_loop", "_queued_at", "_seconds", "_step", "_timer", "inner", "is_default")

    def __init__(self, step: str, seconds: float | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._step = step
        self._expired = False
        self._timer: asyncio.TimerHandle | None = None
        self._seconds = seconds
        self._queued_at = self._loop.time()
        self._began: float | None = self._queued_at
        """The start time, or None while the call waits for a thread."""
        self.inner: InnerSteps | None = None
        self.is_default = False
        """The default limit ends when `inner` is used: nested steps have their own, and a question may take days."""

    def in_thread[T](self, slot: Slot, work: Callable[[], T], check: Callable[[], None] | None = None) -> Awaitable[T]:
        """Make the call in a thread, unless `check` raises there."""

        def begin() -> T:
            if check is not None:
                check()
            self._began = self._loop.time()
            try:
                return work()
            except StopIteration as error:
                # A future cannot hold it, and would never end. Python does the same for a coroutine.
                raise RuntimeError(f"step {self._step} raised StopIteration") from error

        self._began = None
        return slot.run(begin)

    async def within[T](self, call: Awaitable[T], late: LateTimers, advice: str = "") -> T:
        """Await the call, and cancel it on timeout.

        Raises:
            TimeoutError: It took longer.
        """
        if self._seconds is None:
            return await call
        # This is `asyncio.timeout` without its objects and calls, since every step comes here.
        task = asyncio.current_task(self._loop)
        assert task is not None, "a step runs in a task"
        cancelling = task.cancelling()
        if self._seconds > _LATE_SECONDS:
            late.add(self, task)
        else:
            self.set_timer(task)
        try:
            return await call
        except asyncio.CancelledError, TimeoutError:
            if not self._expired or task.cancelling() > cancelling + 1:
                raise
        finally:
            if self._timer is None:
                del late.waiting[self]
            else:
                self._timer.cancel()
            if self._expired:
                task.uncancel()
        raise TimeoutError(f"step {self._step} took longer than {self._seconds:g} s{advice}")

    def set_timer(self, task: asyncio.Task[object]) -> None:
        """Schedule the cancellation of the call's task."""
        assert self._seconds is not None, "it has a limit"
        self._timer = self._loop.call_at(self._queued_at + self._seconds, self._check, task, self._seconds)

    def _check(self, task: asyncio.Task[object], seconds: float) -> None:
        if self.is_default and self.inner is not None and self.inner.used:
            return
        began = self._began
        if began is not None:
            self._timer = self._loop.call_at(began + seconds, self._cancel, task, seconds)
            return
        self._timer = self._loop.call_later(seconds, self._check, task, seconds)

    def _cancel(self, task: asyncio.Task[object], seconds: float) -> None:
        if self.inner is not None and self.inner.suspended:
            # The function is not slow: a drain holds its next step back.
            self._timer = self._loop.call_later(seconds, self._cancel, task, seconds)
            return
        self._expired = True
        task.cancel()
