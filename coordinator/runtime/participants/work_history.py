"""The cluster's unfinished work over the last hour, from heartbeats. It is not replicated, and does no I/O."""

from __future__ import annotations

from collections import deque
from typing import Final

from protocol.control.work import Work

PERIOD_SECONDS: Final = 10
_PERIODS: Final = 360


class WorkHistory:
    """Keeps the peak of each count in each period, so that a short burst stays visible."""

    def __init__(self) -> None:
        self.total = Work()
        self._by_session: dict[int, Work] = {}
        self._peaks: deque[tuple[int, Work]] = deque(maxlen=_PERIODS)

    def report(self, session: int, work: Work, now: float) -> None:
        """Take the counts of a heartbeat. `now` is in seconds."""
        self._replace(session, work)
        period = int(now // PERIOD_SECONDS)
        if self._peaks and self._peaks[-1][0] == period:
            self._peaks[-1] = period, Work(*map(max, self._peaks[-1][1], self.total, strict=False))
        else:
            self._peaks.append((period, self.total))

    def remove(self, session: int) -> None:
        """Forget a session that has disconnected."""
        self._replace(session, Work())
        del self._by_session[session]

    def has_reported(self, session: int) -> bool:
        """Whether `total` includes a session."""
        return session in self._by_session

    def peaks(self, now: float) -> list[tuple[int, Work]]:
        """Return each period's age in seconds, and its peaks. Periods without a heartbeat are left out."""
        current = int(now // PERIOD_SECONDS)
        return [
            ((current - period) * PERIOD_SECONDS, work) for period, work in self._peaks if current - period < _PERIODS
        ]

    def _replace(self, session: int, work: Work) -> None:
        before = self._by_session.get(session, Work())
        self._by_session[session] = work
        if work != before:
            self.total = Work(*(total - old + new for total, old, new in zip(self.total, before, work, strict=True)))
