"""Tracks whether a turn is running or only waiting, for a message that is suspected of crashing the process.

The state is persisted, so that the next process blames a crash only on turns that were running.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final

WATCH: Final[ContextVar[Watch | None]] = ContextVar("cleancut watch", default=None)
"""The watch of the turn to which the current task belongs."""


class Watch:
    """Reports on one turn each time that the event loop resumes or suspends one of its tasks.

    Args:
        report: Called with whether the turn is running. Work in a step or a thread counts as running.
        only_waits: Returns whether the turn waits only for questions, calls or ``ctx.sleep``.
    """

    def __init__(self, report: Callable[[bool], None], only_waits: Callable[[], bool]) -> None:
        self._report = report
        self._only_waits = only_waits
        self._ended = False

    def end(self) -> None:
        """Stop reporting. A task can outlive its turn."""
        self._ended = True

    def run[T](self, function: Callable[..., T], /, *arguments: object) -> T:
        """Run code of the turn on the event loop."""
        self._update(running=True)
        try:
            return function(*arguments)
        finally:
            self._update(running=not self._only_waits())

    def _update(self, *, running: bool) -> None:
        if not self._ended:
            self._report(running)
