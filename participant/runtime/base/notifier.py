"""A lightweight notification for a single waiting task, with a timeout."""

from __future__ import annotations

import asyncio


class Notifier:
    """Wakes one waiter.

    A stream listener waits once per chunk, and `asyncio.wait` with a task would cost more than handling the chunk. A
    notification is lost if no task is waiting, so check the condition and then wait, with no ``await`` in between.
    """

    __slots__ = ("_waiter",)

    def __init__(self) -> None:
        self._waiter: asyncio.Future[None] | None = None

    def notify(self, *_: object) -> None:
        """Wake the waiter, if any. Can be used as a future's done callback."""
        if (waiter := self._waiter) is not None and not waiter.done():
            waiter.set_result(None)

    async def wait(self, seconds: float) -> None:
        """Wait for the next `notify`, or until the timeout expires."""
        loop = asyncio.get_running_loop()
        self._waiter = loop.create_future()
        timer = loop.call_at(loop.time() + seconds, self.notify)
        try:
            await self._waiter
        finally:
            timer.cancel()
