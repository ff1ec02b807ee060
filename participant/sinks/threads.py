"""One thread for a sink that blocks. Only this thread uses the sink's connection and files, one call at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor


class OwnThread:
    """A thread that starts at the first call and ends with `close`."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._pool: ThreadPoolExecutor | None = None
        self._closed: ThreadPoolExecutor | None = None

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the thread. If the caller is cancelled, `work` still finishes before the next call starts."""
        if self._pool is None:
            # Participants may share a sink. If one has closed it, the old thread may still have a call of another.
            self._pool = ThreadPoolExecutor(1, self._name, initializer=self._closed.shutdown if self._closed else None)
        return await asyncio.get_running_loop().run_in_executor(self._pool, work)

    def close(self) -> None:
        """Take no more work. A call that runs still finishes."""
        if self._pool is not None:
            self._pool.shutdown(wait=False)
            self._closed = self._pool
            self._pool = None
