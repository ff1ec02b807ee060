"""Keeps the end of a real process apart from the failures of its handlers.

``asyncio.run`` ends a program by cancelling all tasks. To a handler that looks like any other cancellation: its message
would fail, and it might undo its steps. So one task of ours does nothing but wait, and stops all turns in the moment in
which it is cancelled. That is before any cancelled task runs.

The other way round, a handler must not end the process: not by ``sys.exit`` in a task (`guarded_tasks`), and not again and
again by a crash (`suspects`).
"""

from __future__ import annotations

import asyncio
import contextvars
import logging
from typing import TYPE_CHECKING

from participant.runtime.base.part import Part
from participant.runtime.execution.turns.guarded_tasks import guard_tasks
from participant.runtime.execution.turns.suspects import Suspects

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from participant.machine.events import EnterTopology
    from participant.runtime.base.clock import Clock
    from participant.runtime.execution.turns.scheduler import TurnScheduler

log = logging.getLogger("cleancut.participant")


class ProcessEnd(Part):
    """See the module. Without a folder of its own, a process cannot count the deaths of those before it."""

    def __init__(self, scheduler: TurnScheduler, clock: Clock, folder: Path | None) -> None:
        self._scheduler = scheduler
        self._clock = clock
        self._folder = folder
        self._alarm: _Alarm | None = None

    def entered(self, effect: EnterTopology) -> None:
        """Begin before the first turn. No earlier, since another process may have the folder until this is a member."""
        del effect
        if self._alarm is None:
            self._alarm = _Alarm(self._all_cancelled)
            guard_tasks()
            if self._folder is not None and self._scheduler.suspects is None:
                self._scheduler.suspects = Suspects(self._folder, self._clock.now())

    def _all_cancelled(self) -> None:
        if self._scheduler.running:
            log.warning("all tasks are cancelled, so turns stop here. Open ones run again at the next start")
        self._scheduler.stop()

    async def close(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
            await asyncio.wait({self._alarm})


class _Alarm(asyncio.Task[None]):
    """A task that calls a function when it is cancelled, at once."""

    def __init__(self, cancelled: Callable[[], None]) -> None:
        self._ring = cancelled
        super().__init__(_for_ever(), name="end of the process", context=contextvars.Context())

    def cancel(self, msg: object = None) -> bool:
        self._ring()
        return super().cancel(msg)


async def _for_ever() -> None:
    await asyncio.Event().wait()
