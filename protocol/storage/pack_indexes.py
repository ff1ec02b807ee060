"""The indexes of large packs at a distant store. With its pack's index at hand, a chunk costs one request."""

from __future__ import annotations

import threading
from typing import Final

from protocol.limits import KIB, MIB

INDEXES_BYTES_MAX: Final = 16 * MIB
"""Indexes of large packs that a process remembers: those of 340,000 chunks."""


class PackIndexes:
    """The ends of packs, from their index on. One that is out of date does no harm, since each chunk is checked. Thread safe."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[int, bytes]] = {}
        """Pack -> its size, and its end. The one that was used last comes last."""
        self._bytes = 0
        self._lock = threading.Lock()

    def add(self, pack: str, size: int, end: bytes) -> None:
        """Remember a pack. Those that were not used for the longest time make room."""
        self.forget(pack)
        with self._lock:
            if len(end) <= INDEXES_BYTES_MAX and pack not in self._known:
                self._known[pack] = size, end
                self._bytes += len(end) + KIB
            while self._bytes > INDEXES_BYTES_MAX:
                self._bytes -= len(self._known.pop(next(iter(self._known)))[1]) + KIB

    def get(self, pack: str) -> tuple[int, bytes] | None:
        """A pack's size and end, if they are known."""
        with self._lock:
            if pack in self._known:
                self._known[pack] = self._known.pop(pack)
            return self._known.get(pack)

    def forget(self, pack: str) -> None:
        """What is known of this pack may be wrong."""
        with self._lock:
            known = self._known.pop(pack, None)
            self._bytes -= len(known[1]) + KIB if known else 0
