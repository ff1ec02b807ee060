"""Keeps a storm of equal errors out of the log: the first is logged in full, and the rest as a count per minute.

Errors are equal if they have the same outcome and kind of agent, and their texts differ only in the agent's name and in
numbers or ids. Events, the history and dead letters still have each one.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from logging import Logger
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from participant.runtime.base.clock import Cancellable, Clock

_WINDOW_NS: Final = 60_000_000_000
_TRACKED_MAX: Final = 256
_COMPARED_CHARS: Final = 400
_VARIABLE: Final = re.compile(r"(?!\b[45]\d\d\b)\b\w*\d\w*")
"""Words with a digit, except HTTP error statuses, which tell different causes apart."""


class _Storm(msgspec.Struct):
    log: Logger
    level: int
    until: int
    count: int = 0
    latest: str = ""


class RepeatedErrors:
    """The recent errors of one participant."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._storms: OrderedDict[tuple[str, str, int, str], _Storm] = OrderedDict()
        self._timer: Cancellable | None = None

    def is_new(self, log: Logger, level: int, agent: str, outcome: str, reason: str) -> bool:
        """Return whether the caller should log this error. Otherwise it is counted."""
        if not log.isEnabledFor(level):
            return False
        # The last cut follows the masking, or a number of another length would shift it.
        text = _VARIABLE.sub("#", reason.replace(agent, "")[: 2 * _COMPARED_CHARS])[:_COMPARED_CHARS]
        key = agent.partition("/")[0], outcome, level, text
        now = self._clock.now()
        storm = self._storms.get(key)
        if storm is None or (now >= storm.until and not storm.count):
            self._storms[key] = _Storm(log, level, now + _WINDOW_NS)
            if len(self._storms) > _TRACKED_MAX:
                _summarize(*self._storms.popitem(last=False))
            return True
        self._storms.move_to_end(key)
        storm.count += 1
        storm.until = now + _WINDOW_NS
        storm.latest = f"{agent}: {reason}"
        if self._timer is None:
            self._timer = self._clock.call_at(now + _WINDOW_NS, self.flush)
        return False

    def flush(self) -> None:
        """Log the counts so far."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for key, storm in self._storms.items():
            _summarize(key, storm)


def _summarize(key: tuple[str, str, int, str], storm: _Storm) -> None:
    if storm.count:
        text = "kind %s: %s with the same error: %d more. The latest was %s"
        storm.log.log(storm.level, text, key[0], key[1], storm.count, storm.latest)
        storm.count = 0
