"""Keeps process exit and handler failure from being mistaken for each other.

``asyncio.run`` ends a program by cancelling all tasks. To a handler that looks like any other cancellation: its message
would fail, and it might undo its steps. So a sentinel task stops all turns synchronously when it is cancelled, which is
before any cancelled task runs.

Conversely, a handler must not end the process, whether by ``sys.exit`` in a task (`guarded_tasks`) or by crashing it
repeatedly (`suspects`).
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from typing import TYPE_CHECKING

from participant.runtime.base.part import Part
from participant.runtime.execution.scheduling.suspects import Suspects

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from participant.machine.events import EnterTopology
    from participant.runtime.base.clock import Clock
    from participant.runtime.execution.scheduling.scheduler import TurnScheduler

log = logging.getLogger("cleancut.participant")


class ProcessEnd(Part):
    """Installs these protections. Counting crashes requires a local folder."""

    def __init__(self, scheduler: TurnScheduler, clock: Clock, folder: Path | None) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._folder = folder
        self._sentinel: _Sentinel | None = None

    def entered(self, effect: EnterTopology) -> None:
        """Set up before the first turn. Until the participant has joined, another process may own the folder."""
        del effect
        if self._sentinel is None:
            self._sentinel = _Sentinel(self._all_cancelled)
            self._scheduler.executor.loop_guard.install()
            if self._folder is not None and self._scheduler.executor.suspects is None:
                self._scheduler.executor.detect_crashes(Suspects(self._folder, self._clock.now()))

    def _all_cancelled(self) -> None:
        if self._scheduler.running:
            log.warning("all asyncio tasks were cancelled; unfinished turns will run again at the next start")
        self._scheduler.stop()

    async def close(self) -> None:
        if self._sentinel is not None:
            self._sentinel.cancel()
            await asyncio.wait({self._sentinel})


class _Sentinel(asyncio.Task[None]):
    """A task that invokes a callback synchronously when it is cancelled."""

    def __init__(self, cancelled: Callable[[], None]) -> None:
        self._on_cancel = cancelled
        super().__init__(_wait_forever(), name="end of the process", context=contextvars.Context())

    def cancel(self, msg: object = None) -> bool:
        self._on_cancel()
        return super().cancel(msg)


async def _wait_forever() -> None:
    await asyncio.Event().wait()
