"""Wakes one task that waits for any of several things, for a limited time."""

from __future__ import annotations

import asyncio


class News:
    """A listener waits once for each word of a stream. A task, `asyncio.wait` and a time limit would cost more than the word.

    Nothing is kept while nobody waits, so look first, and then wait without an ``await`` in between.
    """

    __slots__ = ("_waiter",)

    def __init__(self) -> None:
        self._waiter: asyncio.Future[None] | None = None

    def tell(self, *_: object) -> None:
        """End the wait. It may serve as the callback of a future."""
        if (waiter := self._waiter) is not None and not waiter.done():
            waiter.set_result(None)

    async def wait(self, seconds: float) -> None:
        """Return at the next `tell`, or after this time."""
        loop = asyncio.get_running_loop()
        self._waiter, timer = loop.create_future(), loop.call_at(loop.time() + seconds, self.tell)
        try:
            await self._waiter
        finally:
            timer.cancel()
