"""Measures for how long a replay has made no progress. No I/O. Times are in seconds."""

from __future__ import annotations

from typing import Final

from protocol.limits import REPLAY_TIMEOUT_SECONDS

_POLL_GAP_SECONDS_MAX: Final = 0.05
"""A longer gap between polls means the process was frozen or overloaded. The excess does not count as stuck time."""


class StuckTimer:
    """Runs from the first poll after a restart."""

    _since: float | None = None
    _polled_at: float = 0.0

    def restart(self) -> None:
        """Note that the replay has made progress."""
        self._since = None

    def poll(self, now: float) -> bool:
        """Note that the replay is still stuck. Return whether it has been for `REPLAY_TIMEOUT_SECONDS`."""
        frozen_seconds = max(0.0, now - self._polled_at - _POLL_GAP_SECONDS_MAX)
        self._polled_at = now
        self._since = now if self._since is None else self._since + frozen_seconds
        return now - self._since >= REPLAY_TIMEOUT_SECONDS
