"""Stores a worker's crash marks in the database, since a crashed container loses its disk and its agents move.

A *mark* records that a message suspected of crashing the process is being handled. Every write costs a database commit,
so only what is needed to assign blame is written synchronously: that the turn is about to run, and its progress. That
it has stopped running is written shortly afterwards.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Final

import msgspec

from participant.agents.failures.deaths import RUNNING, CrashMark, CrashRecords
from participant.runtime.persistence.disk.marks import Slot
from protocol.errors import SnapshotError

log = logging.getLogger("cleancut.participant.turns")

_WRITE_SECONDS: Final = 0.75
"""How long a turn waits for a write. If the database is unavailable, marks lag rather than block the event loop."""
_LINGER_SECONDS: Final = 0.005
"""Changes that nobody waits for are collected for this long, and share a write."""


class SharedMarks:
    """The database counterpart of the file-based `Marks`. Only suspects' turns are marked.

    Args:
        write: Replaces the stored marks. Blocks.
    """

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._marks: dict[_SharedSlot, CrashMark] = {}
        self._evidence = CrashRecords()
        self._condition = threading.Condition()
        self._changes = self._taken = self._written = 0
        self._writer_running = self._flush_now = self._late = self._closed = False

    def take(self) -> Slot:
        """Allocate a slot for one mark."""
        return _SharedSlot(self)

    def give_back(self, slot: Slot) -> None:
        """Clear and release a slot."""
        slot.clear()

    def close(self) -> None:
        """Stop writing. The stored marks remain for the agents' next hosts."""
        with self._condition:
            self._closed = True
            self._condition.notify_all()

    def set_evidence(self, rest: CrashRecords, *, wait: bool) -> None:
        """Set the other crash evidence that is written with the marks, and optionally wait for the write."""
        with self._condition:
            if wait or rest != self._evidence:
                self._evidence = rest
                self._changed()
            if wait:
                self._wait_for(self._changes)

    def change(self, slot: _SharedSlot, mark: CrashMark | None) -> None:
        """Replace or remove a mark. If its turn is about to run, wait for the write."""
        with self._condition:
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
        self._condition.notify_all()
        if not self._writer_running and not self._closed:
            self._writer_running = True
            threading.Thread(target=self._keep_writing, name="participant-marks", daemon=True).start()

    def _wait_for(self, change: int) -> None:
        self._flush_now |= change > self._taken
        if not self._condition.wait_for(lambda: self._written >= change or self._late or self._closed, _WRITE_SECONDS):
            self._late = True

    def _keep_writing(self) -> None:
        while (data := self._next()) is not None:
            try:
                self._write(data)
            except SnapshotError as error:
                log.info("stopped recording open turns for crash detection: %s", error)  # the log will fail too
                self.close()

    def _next(self) -> bytes | None:
        with self._condition:
            self._written = self._taken
            self._late = False
            self._condition.notify_all()
            self._condition.wait_for(lambda: self._flush_now, _LINGER_SECONDS)
            if self._closed or self._changes == self._taken:
                self._writer_running = False
                return None
            self._taken = self._changes
            self._flush_now = False
            legacy = msgspec.structs.replace(self._evidence, marks=(*self._marks.values(),))
            return msgspec.msgpack.encode(legacy)


class _SharedSlot(Slot):
    __slots__ = ("_marks", "mark")

    def __init__(self, marks: SharedMarks) -> None:
        self._marks = marks
        self.mark: CrashMark | None = None

    def write(self, mark: CrashMark) -> None:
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
