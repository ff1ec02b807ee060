"""Tracks background tasks, cancels them together, and reports their errors.

`asyncio.TaskGroup` needs an enclosing scope. A driver has none: it spawns tasks at any time between `start` and
`close`.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine
    from contextvars import Context


log = logging.getLogger("cleancut.participant.tasks")

CANCEL_SECONDS: Final = 2.0
CANCELLATIONS_MAX: Final = 5
"""How often a task is cancelled before it is abandoned.

Ten seconds in total let a handler clean up over the network.
"""


class TaskSet:
    """Tasks of one driver object."""

    __slots__ = ("_failed", "_tasks")

    def __init__(self, failed: Callable[[BaseException], None]) -> None:
        """Start empty.

        Args:
            failed: Called with each exception that ends a task, except for cancellations. It must not raise.
        """
        self._failed = failed
        # In the order in which they started, so that `close` cancels them in the same order in each run.
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def spawn(self, work: Coroutine[Any, Any, Any], *, name: str, context: Context | None = None) -> asyncio.Task[Any]:
        """Run `work` as a task, in `context` or a copy of the current context, until it ends or `close` cancels it."""
        task = asyncio.get_running_loop().create_task(work, name=name, context=context)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    async def close(self) -> None:
        """Cancel all tasks and wait until they have ended. One of the tasks may call this itself.

        A task that ignores its cancellation is cancelled again, a few times. Then it is left alone, so that `close`
        does not hang.
        """
        current = asyncio.current_task()
        tasks = {task for task in self._tasks if task is not current}
        for attempt in range(CANCELLATIONS_MAX):
            for task in [task for task in self._tasks if task in tasks]:
                task.cancel()
            if not tasks:
                return
            _, tasks = await asyncio.wait(tasks, timeout=CANCEL_SECONDS)
            if tasks:
                names = ", ".join(sorted({task.get_name() for task in tasks}))
                level = logging.WARNING if attempt + 1 < CANCELLATIONS_MAX else logging.ERROR
                log.log(level, "%d tasks are still running after cancellation: %s", len(tasks), names)

    def __len__(self) -> int:
        return len(self._tasks)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)
        if not task.cancelled():
            error = task.exception()
            if error is not None:
                self._failed(error)
