"""The keys that a turn has added to a `keyed` field or deleted from it.

They let ``len`` and the start of an iteration take constant time. An iterator yields the keys that the field had when
the iterator was created, so a loop may change the field.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator
from copy import copy
from itertools import chain, tee
from typing import Any


class KeyChanges:
    """One turn's changes to the keys of `committed`, which itself must not change meanwhile."""

    __slots__ = ("_added", "_committed", "_first_added", "_flips", "_front", "_skipped", "_version", "growth")

    def __init__(self, committed: dict[Any, Any]) -> None:
        self._committed = committed
        self.growth = 0
        self._added: list[Any] = []
        self._flips: dict[Any, list[int]] = {}
        """For each key, the versions at which it was deleted and set again, alternately."""
        self._version = 0
        self._rewind()

    def _rewind(self) -> None:
        # A queue deletes its first key again and again. These remember where the remaining keys start.
        self._front: Iterator[Any] | None = None
        self._first_added = 0
        self._skipped: set[Any] = set()

    def add(self, key: object) -> None:
        """Note that a missing key is set."""
        self.growth += 1
        if key not in self._flips:
            self._added.append(key)
            return
        self._flip(key)
        if key in self._skipped:
            self._rewind()

    def delete(self, key: object) -> None:
        """Note that a present key is deleted."""
        self.growth -= 1
        self._flip(key)

    def _flip(self, key: object) -> None:
        self._version += 1
        self._flips.setdefault(key, []).append(self._version)

    def _is_deleted(self, key: object, version: int) -> bool:
        return bisect_right(self._flips.get(key, ()), version) % 2 == 1

    def __iter__(self) -> Iterator[Any]:
        version = self._version
        flips = self._flips
        keys = chain(self._remaining_committed(), self._remaining_added())
        return (key for key in keys if key not in flips or not self._is_deleted(key, version))

    def _remaining_committed(self) -> Iterator[Any]:
        # Unlike a dict's iterator, a `tee` is copied in constant time.
        front = self._front or tee(self._committed, 1)[0]
        ahead = copy(front)
        for key in ahead:
            if not self._is_deleted(key, self._version):
                break
            self._skipped.add(key)
            front = copy(ahead)
        self._front = front
        return copy(front)

    def _remaining_added(self) -> Iterator[Any]:
        added = self._added
        first = self._first_added
        while first < len(added) and self._is_deleted(added[first], self._version):
            self._skipped.add(added[first])
            first += 1
        self._first_added = first
        return map(added.__getitem__, range(first, len(added)))
