"""Starts suspect messages one at a time, so that the next crash identifies the poison message. No I/O.

A suspect is a message whose turn was running when the process died. A harmless turn can take hours, so the next suspect
waits only for a limited time. If a crash then finds several running, the one that started last goes first after the
restart. The time doubles with each crash, which also isolates a slow poison message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from participant.agents.failures.deaths import Cause, CrashMark, State

ALONE_NS: Final = 10_000_000_000
"""How long a suspect runs alone, before any doubling."""
_FULL_SHARES: Final = 6
"""More suspects than this share the time, so that a large backlog is not delayed by hours."""
_DOUBLINGS_MAX: Final = 8


class Isolation:
    """Decides when each suspect may start.

    Args:
        marks: All suspects.
        cause: What is known about the last death.
        now: Driver time, in nanoseconds.
    """

    def __init__(self, marks: Sequence[CrashMark], cause: Cause, now: int) -> None:
        suspects = [mark for mark in marks if mark.state != State.GUILTY]
        self._repeated = {mark.message for mark in suspects if mark.deaths >= cause.isolate_after}
        doublings = max((mark.deaths - cause.isolate_after for mark in suspects), default=0)
        self._full_ns = ALONE_NS << min(max(doublings, 0), _DOUBLINGS_MAX)
        self._share_ns = self._full_ns * _FULL_SHARES // max(len(suspects), _FULL_SHARES)
        self._first = next((mark.message for mark in suspects if mark.state == State.GOES_FIRST), None)
        # The first one may never come, for example because its agent has moved to another worker.
        self._holder = self._first
        self._until = now + ALONE_NS

    @property
    def active(self) -> bool:
        """Whether some message has seen enough deaths to justify delaying the suspects."""
        return bool(self._repeated)

    def try_start(self, message: bytes, now: int) -> bool:
        """Whether a suspect may start now. If so, the others wait for it."""
        if not self.active:
            return True
        if self._holder not in {None, message} and now < self._until:
            return False
        self._holder = message
        self._until = now + (self._full_ns if message == self._first else self._share_ns)
        return True

    def release(self, message: bytes) -> None:
        """A suspect has stopped running, so the next one may start."""
        if self._holder == message:
            self._holder = None

    def clear(self, message: bytes) -> None:
        """A message is no longer a suspect."""
        self.release(message)
        self._repeated.discard(message)
