"""Lets concurrent API reads share one read barrier, which confirms that this coordinator's ledger is current.

A barrier is an entry of the log. It costs an fsync on each coordinator, and the journal grows by it. So the number of
barriers must not grow with the number of readers.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable


class SharedBarrier:
    """Requests that come while a barrier is in progress share the next one, because the running one began before them.

    Args:
        barrier: Runs one read barrier on the replicated log.
    """

    def __init__(self, barrier: Callable[[], Awaitable[None]]) -> None:
        self._barrier = barrier
        self._running: asyncio.Task[None] | None = None
        self._next: asyncio.Task[None] | None = None

    async def passed(self) -> None:
        """Return once a barrier that began after this call has passed.

        Raises:
            Refused, Unreachable: The barrier failed.
        """
        if self._next is None:
            self._next = asyncio.get_running_loop().create_task(self._one())
            self._next.add_done_callback(_take_outcome)
        await asyncio.shield(self._next)

    async def _one(self) -> None:
        if self._running is not None:
            await asyncio.wait([self._running])
        self._running = self._next
        self._next = None
        await self._barrier()


def _take_outcome(task: asyncio.Task[None]) -> None:
    if not task.cancelled():
        task.exception()  # Avoid asyncio's "never retrieved" warning if all waiters have gone.
