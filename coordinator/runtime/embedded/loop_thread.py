"""Runs an event loop on a dedicated thread, for a coordinator that is embedded in a participant's process."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from concurrent.futures import Future


class LoopThread:
    """Runs until `close`."""

    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._run, name="cleancut-coordinator", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop):
            self.loop.run_forever()

    def submit[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Run this on the loop. From any other thread."""
        return asyncio.run_coroutine_threadsafe(work, self.loop)

    def close(self) -> None:
        """Cancel what still runs, and wait for the thread's end."""
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()
