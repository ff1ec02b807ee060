"""The asyncio tasks of the handlers that await."""

from __future__ import annotations

import asyncio
import inspect
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from participant.agents.hosting.host import AgentHost


class HandlerTask:
    """The task of one turn."""

    __slots__ = ("clear_crash_marker", "coroutine", "task")

    def __init__(self, coroutine: Coroutine[Any, Any, None], clear_crash_marker: Callable[[], None] | None) -> None:
        self.coroutine = coroutine
        self.clear_crash_marker = clear_crash_marker
        """Clears the turn's crash marker (`participant.runtime.execution.scheduling.suspects`)."""
        self.task: asyncio.Task[None] | None = None

    def ended(self) -> None:
        """Clear the crash marker when the turn ends."""
        clear_crash_marker = self.clear_crash_marker
        self.clear_crash_marker = None
        if clear_crash_marker is not None:
            clear_crash_marker()

    def discard(self) -> None:
        """Keep the handler from beginning, if its task has not run yet."""
        if inspect.iscoroutine(self.coroutine) and inspect.getcoroutinestate(self.coroutine) == inspect.CORO_CREATED:
            self.coroutine.close()

    def cancel(self) -> None:
        """End the handler, whose turn is abandoned."""
        self.discard()
        self.ended()
        if self.task is not None:
            self.task.cancel()


class HandlerTasks:
    """All such tasks of one participant."""

    def __init__(self) -> None:
        self.running: dict[HandlerTask, AgentHost] = {}
        """The handlers whose turns are open."""
        self.started: set[asyncio.Task[Any]] = set()
        """The tasks that are executing a handler, even if its turn was abandoned."""

    def in_handler(self) -> bool:
        """Whether the running code is a handler itself rather than one of its child tasks."""
        task = asyncio.current_task()
        return task is None or task in self.started

    def cancel(self, handler: HandlerTask) -> None:
        """End a handler. The caller must abandon its turn before the event loop runs again."""
        del self.running[handler]
        handler.cancel()
