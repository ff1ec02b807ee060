"""The marks of a worker, in its log's database. A container that crashes takes its disk along, and its agents go elsewhere.

A write costs a commit, so only what a verdict needs is written ahead: that a watched turn's code is about to run. That it waits
again follows a moment later. Watched turns also give way to each other, so that a death mostly finds one of them running.
"""

from __future__ import annotations

import logging
import threading
import time
from typing import TYPE_CHECKING, Final

import msgspec

from participant.agents.failures.deaths import Legacy, Mark, State
from participant.runtime.disk.marks import Slot
from protocol.errors import SnapshotError

if TYPE_CHECKING:
    from collections.abc import Callable

log = logging.getLogger("cleancut.participant.turns")

_WRITE_SECONDS: Final = 0.75
"""A turn waits so long for a write. While the database is away, marks are late, and the event loop goes on."""
_LINGER_SECONDS: Final = 0.005
"""Most waits are over at once, such as that for a free lock. They cost no write."""
_GIVE_WAY_SECONDS: Final = 0.25
_RESTLESS: Final = 64
"""A turn that wakes so often without finishing a step, as one that reads a stream, would be found running by any kill."""
_RUNNING: Final = frozenset({State.RUNS, State.ENDS})


class SharedMarks:
    """As `Marks`. Only watched turns have one.

    Args:
        write: Replaces what the database has. Blocks.
    """

    def __init__(self, write: Callable[[bytes], None]) -> None:
        self._write = write
        self._marks: dict[_SharedSlot, Mark] = {}
        self._rest = Legacy()
        self._running: dict[_SharedSlot, float] = {}
        """With the time until which others give way to each."""
        self._shown: set[_SharedSlot] = set()
        """Those that run in the newest write, also if that is still on its way."""
        self._news = threading.Condition()
        self._inside: set[int] = set()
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

    @property
    def suspect_runs(self) -> bool:
        """Whether a death at this moment would count against a message that has earlier ones."""
        return bool(self._running) and any(slot.deaths for slot in tuple(self._running))

    def note(self, rest: Legacy, *, wait: bool) -> None:
        """Write this together with the marks."""
        with self._news:
            if wait or rest != self._rest:
                self._rest = rest
                self._changed()
            if wait:
                self._wait_for(self._changes)

    def change(self, slot: _SharedSlot, mark: Mark | None) -> None:
        """Replace a mark. Any thread may."""
        if (thread := threading.get_ident()) in self._inside:
            return  # the watch has seen this method wait
        self._inside.add(thread)
        try:
            with self._news:
                self._change(slot, mark)
        finally:
            self._inside.discard(thread)

    def _change(self, slot: _SharedSlot, mark: Mark | None) -> None:
        runs = mark is not None and mark.state in _RUNNING
        if runs and slot not in self._running:
            while not self._closed and (left := max(self._running.values(), default=0) - time.monotonic()) > 0:
                if slot in self._running:
                    break
                self._news.wait(left)
        if not runs:
            self._running.pop(slot, None)
        if mark is None or slot.mark is None:
            self._marks.pop(slot, None)
        else:
            self._marks[slot] = mark
        self._changed()
        if runs and slot in self._marks:
            self._running.setdefault(slot, time.monotonic() + _GIVE_WAY_SECONDS)
            if slot not in self._shown:
                slot.wakes += 1
            self._wait_for(self._taken if slot in self._shown else self._changes)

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
            self._taken, self._shown, self._hurry = self._changes, {*self._running}, False
            restless = any(slot.wakes > _RESTLESS for slot in self._running)
            legacy = msgspec.structs.replace(self._rest, marks=(*self._marks.values(),), restless=restless)
            return msgspec.msgpack.encode(legacy)


class _SharedSlot(Slot):
    __slots__ = ("_marks", "deaths", "mark", "wakes")

    def __init__(self, marks: SharedMarks) -> None:
        self._marks = marks
        self.mark: Mark | None = None
        self.deaths = self.wakes = 0

    def write(self, mark: Mark) -> None:
        self.mark, self.deaths = mark, mark.deaths
        self._marks.change(self, mark)

    def opened(self, message: bytes) -> None:
        """A turn that is not watched leaves no mark."""

    def set_state(self, state: int) -> None:
        if (mark := self.mark) is not None:
            self._marks.change(self, mark._replace(state=state))

    def set_steps(self, steps: int) -> None:
        if (mark := self.mark) is not None and mark.steps != steps:
            self.mark, self.wakes = mark._replace(steps=steps), 0

    def clear(self) -> None:
        if self.mark is not None:
            self.mark = None
            self._marks.change(self, None)
