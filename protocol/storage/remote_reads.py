"""Reduces the latency of remote stores with parallel requests and an LRU cache of pack indexes."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from protocol.limits import BUCKET_READS_MAX, KIB, MIB, READ_THREADS_MAX

INDEXES_BYTES_MAX: Final = 16 * MIB
"""The indexes of 340,000 chunks."""


class RemoteReads:
    """A `protocol.ports.RemoteAccess`. Thread safe."""

    def __init__(self) -> None:
        self._spare_threads = threading.Semaphore(READ_THREADS_MAX)
        self._indexes: dict[str, tuple[int, bytes]] = {}
        """In LRU order: the most recently used comes last."""
        self._bytes = 0
        self._lock = threading.RLock()

    def map_parallel[Item, Result](self, work: Callable[[Item], Result], items: Iterable[Item]) -> list[Result]:
        """See `RemoteAccess`.

        The calling thread also takes items, so nested calls cannot deadlock waiting for a thread.
        """
        waiting = deque(enumerate(items))
        results: dict[int, Result] = {}
        errors: dict[int, Exception] = {}

        def take_items() -> None:
            while not errors:
                try:
                    number, item = waiting.popleft()
                except IndexError:
                    return
                try:
                    results[number] = work(item)
                except Exception as error:  # noqa: BLE001 - it is raised in the caller's thread
                    errors[number] = error

        def help_out() -> None:
            try:
                take_items()
            finally:
                self._spare_threads.release()

        count = len(waiting)
        helpers = []
        for _ in range(min(count, BUCKET_READS_MAX) - 1):
            if not waiting or not self._spare_threads.acquire(blocking=False):
                break
            helper = threading.Thread(target=help_out, name="store-read", daemon=True)  # a store may hang forever
            try:
                helper.start()
            except RuntimeError:  # the system gives no more threads
                self._spare_threads.release()
                break
            helpers.append(helper)
        take_items()
        for helper in helpers:
            helper.join()
        if errors:
            raise errors[min(errors)]
        return [results[number] for number in range(count)]

    def index(self, pack: str) -> tuple[int, bytes] | None:
        with self._lock:
            if pack in self._indexes:
                self._indexes[pack] = self._indexes.pop(pack)
            return self._indexes.get(pack)

    def remember(self, pack: str, size: int, end: bytes) -> None:
        """Cache an index, evicting the least recently used ones."""
        with self._lock:
            self.forget(pack)
            if len(end) + KIB <= INDEXES_BYTES_MAX:
                self._indexes[pack] = size, end
                self._bytes += len(end) + KIB
            while self._bytes > INDEXES_BYTES_MAX:
                self.forget(next(iter(self._indexes)))

    def forget(self, pack: str) -> None:
        with self._lock:
            known = self._indexes.pop(pack, None)
            self._bytes -= len(known[1]) + KIB if known else 0
