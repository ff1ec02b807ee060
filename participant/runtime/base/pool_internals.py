"""The runtime's only access to the private attributes of `concurrent.futures.ThreadPoolExecutor`.

A missing name raises. ``test_internals.py`` checks each function against the running Python.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

_resizing: Final = threading.Lock()


def is_asyncio_default(pool: ThreadPoolExecutor) -> bool:
    """Whether asyncio created this pool, rather than the application."""
    return type(pool) is ThreadPoolExecutor and pool._thread_name_prefix == "asyncio"


@contextmanager
def exempt_from_limit(pool: ThreadPoolExecutor | None) -> Iterator[None]:
    """If the calling thread belongs to this pool, allow the pool one more thread within the block."""
    if pool is None or not _runs_in(pool):
        yield
        return
    with _resizing, pool._shutdown_lock:
        pool._max_workers += 1
        while pool._idle_semaphore.acquire(blocking=False):
            pass  # the idle count is stale: it includes threads that already took more work
        if not pool._shutdown and not pool._work_queue.empty():
            pool._adjust_thread_count()
    try:
        yield
    finally:
        with _resizing:
            pool._max_workers -= 1


def _runs_in(pool: ThreadPoolExecutor) -> bool:
    # A pool lists a new thread only after starting it, and holds this lock in between.
    with pool._shutdown_lock:
        return threading.current_thread() in pool._threads
