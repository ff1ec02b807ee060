"""Hides the changes that steps make to the objects of a nested call.

A tool may count its calls or fill a cache. A replay skips that tool, so the next run's input would differ from its
record. Changes that the calling node or tool makes itself are repeated by a replay, and stay visible.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from cleancut.adapters.identity.parts import Parts, Shape, changed_keys, is_label, parts_of, shape_of


class Watch:
    """Tracks the direct parts of one mutable object. With `shows_labels`, a label that a step sets is not hidden."""

    def __init__(self, value: object, *, shows_labels: bool = True) -> None:
        self._shows_labels = shows_labels
        self._value = value
        self._lock = threading.Lock()
        self._actual = parts_of(value)
        self._visible = dict(self._actual)
        self.running_steps = 0
        self.restored: dict[str, bytes] = {}
        """Attributes whose changes a tool's record contains, so that a replay repeats them. The values are encoded."""

    def parts(self) -> Parts:
        """Return the parts as they would be if no step had changed them."""
        with self._lock:
            self._update()
            return dict(self._visible)

    def add_steps(self, count: int) -> None:
        """Register that steps with access to the object start, or end if `count` is negative."""
        with self._lock:
            self._update()
            self.running_steps += count

    def _update(self) -> None:
        actual = parts_of(self._value)
        changed = changed_keys(self._actual, actual)
        if self.running_steps:
            # A tool that sets a label, such as the customer, decides what the next call is about.
            changed = [key for key in changed if self._shows_labels and is_label(self._value, key, actual.get(key))]
        elif changed and shape_of(self._value) is Shape.SEQUENCE:
            # Hidden items shift the indices. So appended items go to the visible end, and other edits reveal all.
            if min(changed) >= len(self._actual):
                self._visible.update(enumerate([actual[index] for index in changed], len(self._visible)))
            else:
                self._visible = dict(actual)
            changed = []
        for key in changed:
            if key in actual:
                self._visible[key] = actual[key]
            else:
                self._visible.pop(key, None)
        self._actual = actual


@contextmanager
def hiding_changes(watches: Iterable[Watch]) -> Iterator[None]:
    """Wrap the function of a step that can reach the watched objects."""
    watches = list(watches)
    for watch in watches:
        watch.add_steps(1)
    try:
        yield
    finally:
        for watch in watches:
            watch.add_steps(-1)
