"""Checks that a workflow has not acted on the error of a background step, before that step is retried. No I/O.

An error that waits in an asyncio task seems to have caused none of the later actions. But that task may have set a
flag, on which another has compensated. So the retry holds the failed step back, and replays everything else.

Rules:
    * If the replay takes the same actions without the error, none depended on it. The step then runs again.
    * If it omits one, or wants another first, the check fails. No new action starts without an operator's confirmation.
    * The check is kept in the replay history, so it survives whatever the removal of the error survives.

`participant.agents.exchanges.final_errors` defines *action*.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from protocol.calls import encode
from protocol.epochs.journal import Position

if TYPE_CHECKING:
    from collections.abc import Iterable

    from participant.agents.replay.history import ReplayHistory

_KEY: Final = b"cleancut retry check"


class FailedAttempt(msgspec.Struct, frozen=True):
    """An attempt that has ended with the errors of background steps."""

    steps: tuple[Position, ...]
    action_digests: list[int]
    error: str
    later_actions: str
    """Describes those after the error, for the operator."""


class RetryCheck:
    """Compares the actions of one run with those of the failed attempt, if there is one."""

    def __init__(self, history: ReplayHistory) -> None:
        self._history = history
        self._digests: list[int] = []
        recorded = history.reads.get(_KEY)
        self.pending = msgspec.msgpack.decode(recorded, type=FailedAttempt) if recorded else None
        self._missing = Counter(() if self.pending is None else self.pending.action_digests)
        self.has_failed = False

    def require(self, steps: Iterable[Position], error: str, later_actions: str) -> None:
        """Make the next run repeat this run's actions before it retries these steps."""
        self._history.replace_read(_KEY, encode(FailedAttempt(tuple(steps), self._digests, error, later_actions)))

    def admit(self, description: str, content: bytes) -> bool:
        """Count an action, and return whether it may start."""
        digest = crc32(content, crc32(description.encode(errors="replace")))
        self._digests.append(digest)
        if self.pending is None:
            return True
        if self.has_failed or digest not in self._missing:
            return False
        self._missing[digest] -= 1
        if not self._missing[digest]:
            del self._missing[digest]
        if not self._missing:
            self.end()
        return True

    def holds(self, step: Position) -> bool:
        """Whether a step must not run yet."""
        return self.pending is not None and step in self.pending.steps

    def end(self) -> None:
        """Let the failed steps run again."""
        if self.pending is not None:
            self.pending = None
            self._history.replace_read(_KEY, b"")
