"""The marks of a worker, in its log's database. A container that crashes takes its disk along, and its agents go elsewhere.

A write costs a commit, so only what a verdict needs is written ahead: that a suspect's turn is about to run, and how far it
has come. That it has stopped running follows a moment later.
"""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.failures.deaths import RUNNING, Legacy, Mark
from participant.runtime.persistence.disk.marks import Slot
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("cleancut.participant.turns")

_WRITE_SECONDS: Final = 0.75
"""A turn waits so long for a write. While the database is away, marks are late, and the event loop goes on."""
_LINGER_SECONDS: Final = 0.005
"""Changes that nobody waits for are collected for this long, and share a write."""


class SharedMarks:
    """As `Marks`. Only watched turns have one.

    Args:
        write: Replaces what the database has. Blocks.
    """

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._marks: dict[_SharedSlot, Mark] = {}
        self._rest = Legacy()
        self._news = threading.Condition()
        self._changes = self._taken = self._written = 0
        self._writes = self._hurry = self._late = self._closed = False

    def take(self) -> Slot:
        """See `Marks.take`."""
        return _SharedSlot(self)

    def give_back(self, slot: Slot) -> None:
        """See `Marks.give_back`."""
        slot.clear()

    def close(self) -> None:
        """The database keeps what it has, for the next hosts of the agents."""
        with self._news:
            self._closed = True
            self._news.notify_all()

    def note(self, rest: Legacy, *, wait: bool) -> None:
        """Write this together with the marks."""
        with self._news:
            if wait or rest != self._rest:
                self._rest = rest
                self._changed()
            if wait:
                self._wait_for(self._changes)

    def change(self, slot: _SharedSlot, mark: Mark | None) -> None:
        """Replace or remove a mark. If its turn is about to run, wait for the write."""
        with self._news:
            if mark == self._marks.get(slot):
                return
            if mark is None:
                del self._marks[slot]
            else:
                self._marks[slot] = mark
            self._changed()
            if mark is not None and mark.state in RUNNING:
                self._wait_for(self._changes)

    def _changed(self) -> None:
        self._changes += 1
        self._news.notify_all()
        if not self._writes and not self._closed:
            self._writes = True
            threading.Thread(target=self._keep_writing, name="participant-marks", daemon=True).start()

    def _wait_for(self, change: int) -> None:
        self._hurry |= change > self._taken
        if not self._news.wait_for(lambda: self._written >= change or self._late or self._closed, _WRITE_SECONDS):
            self._late = True

    def _keep_writing(self) -> None:
        while (data := self._next()) is not None:
            try:
                self._write(data)
            except SnapshotError as error:
                log.info("the marks of open turns are not written any more: %s", error)  # the log fails likewise
                self.close()

    def _next(self) -> bytes | None:
        with self._news:
            self._written, self._late = self._taken, False
            self._news.notify_all()
            self._news.wait_for(lambda: self._hurry, _LINGER_SECONDS)
            if self._closed or self._changes == self._taken:
                self._writes = False
                return None
            self._taken = self._changes
            self._hurry = False
            legacy = msgspec.structs.replace(self._rest, marks=(*self._marks.values(),))
            return msgspec.msgpack.encode(legacy)


class _SharedSlot(Slot):
    __slots__ = ("_marks", "mark")

    def __init__(self, marks: SharedMarks) -> None:
        self._marks = marks
        self.mark: Mark | None = None

    def write(self, mark: Mark) -> None:
        self.mark = mark
        self._marks.change(self, mark)

    def opened(self, message: bytes) -> None:
        """A turn that is not watched leaves no mark."""

    def set_state(self, state: int) -> None:
        if (mark := self.mark) is not None:
            self._marks.change(self, mark._replace(state=state))

    def set_steps(self, steps: int) -> None:
        if (mark := self.mark) is not None and mark.steps != steps:
            self.mark = mark._replace(steps=steps)

    def clear(self) -> None:
        if self.mark is not None:
            self.mark = None
            self._marks.change(self, None)
