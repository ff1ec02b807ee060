"""Decides when a wait ends that has the number of the one that was open at a deploy. No I/O.

If a deploy removes the open pause, the 30-day wait behind it gets that pause's deadline. A wait is *overtaken* if the
edited code does something new before it.

An overtaken wait starts again. A longer sleep that is not overtaken may be the old one, so it counts from the old
start.

The history has the end of a sleep, and the start of any other wait. Times and lengths are in nanoseconds.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from protocol.calls import encode

if TYPE_CHECKING:
    from participant.agents.replay.history import ReplayHistory
    from protocol.epochs.journal import Position

_OVERTAKEN: Final = b"cleancut wait overtaken\0"


class OpenDeadlines:
    """The deadlines of one run."""

    def __init__(self, history: ReplayHistory) -> None:
        self._history = history

    def overtake(self, wait: Position) -> None:
        """Note that the code does something new before an open wait. After a crash, that would not look new."""
        self._history.replace_read(_OVERTAKEN + encode(wait), b"1")

    def starts_again(self, wait: Position) -> bool:
        """Whether a wait or a timeout gets its whole length. That happens once for each deploy that overtakes it."""
        key = _OVERTAKEN + encode(wait)
        if not self._history.reads.get(key):
            return False
        self._history.replace_read(key, b"")
        return True

    def adjust(self, wait: Position, length: int, old_length: int, now: int) -> None:
        """Correct the recorded time of a wait that other code has begun, and that has no outcome."""
        history = self._history
        recorded = history.recorded_time(wait)
        if recorded is None:
            return
        is_sleep = not wait[3]
        is_resized = length != old_length
        start_of_sleep = ("start of sleep", *wait[1:])
        if self.starts_again(wait):
            if is_sleep:
                history.replace_time(start_of_sleep, now)
            history.replace_time(wait, now + length if is_sleep else now)
        elif is_sleep and is_resized:
            # After a second edit, the old length no longer leads to the start.
            end = history.time(start_of_sleep, recorded - old_length) + length
            if end > recorded:
                history.replace_time(wait, end)
