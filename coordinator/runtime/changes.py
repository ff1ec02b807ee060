"""Lets a coordinator's tasks wait until its ledger (the replicated metadata) satisfies a condition."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Changes:
    """Wakes all waiters after each applied log entry. Not thread-safe."""

    def __init__(self) -> None:
        self._next = asyncio.Event()

    def changed(self) -> None:
        """Make all waiters re-evaluate their conditions."""
        current = self._next
        self._next = asyncio.Event()
        current.set()

    async def wait_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Whether `condition` became true within `seconds`. It is asked after each change."""
        try:
            async with asyncio.timeout(seconds):
                while not condition():
                    await self._next.wait()
        except TimeoutError:
            return condition()
        return True
