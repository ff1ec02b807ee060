"""Measures a participant's *load*: the seconds that its turns take per second, with all that they await. No I/O.

A report covers up to `WINDOW_NS`. The window restarts when the participant's shards change, so a report never mixes
two placements.
"""

from collections import Counter, defaultdict, deque
from typing import Final, TypeAlias

import msgspec

from protocol.shards import Shards, shard_of

REPORT_NS: Final = 10 * 10**9
"""The time between two reports. One may list thousands of shards, which is too much for every heartbeat."""
WINDOW_NS: Final = 6 * REPORT_NS

Shard: TypeAlias = tuple[str, int]
"""A kind, and the number of one of its shards."""
_NAMED: Final[Shard] = ("", 0)


class LoadReport(msgspec.Struct, frozen=True):
    """A participant's recent load."""

    held: Shards
    """The shards that it had throughout."""
    window_ns: int
    total: float
    """Includes the agents that are placed by name."""
    shards: tuple[tuple[Shard, float], ...]
    """Idle shards are omitted."""


class TurnTime:
    """The turn time of one shard since the last report. The scheduler adds to it without the cost of a call."""

    __slots__ = ("ns",)

    def __init__(self) -> None:
        self.ns = 0


class LoadMeter:
    """Turns the times of one participant's turns into reports."""

    def __init__(self) -> None:
        self._times: defaultdict[Shard, TurnTime] = defaultdict(TurnTime)
        self._held: Shards | None = None
        self._since = 0
        self._periods: deque[tuple[int, dict[Shard, int]]] = deque(maxlen=WINDOW_NS // REPORT_NS)
        """The start and the turn times of each period in the window."""

    def counter(self, agent: str, *, on_demand: bool) -> TurnTime:
        """Return the counter for an agent's turns."""
        if not on_demand:
            return self._times[_NAMED]
        return self._times[agent.partition("/")[0], shard_of(agent)]

    def poll(self, held: Shards, now: int) -> LoadReport | None:
        """Return a report if one is due."""
        if held != self._held:
            self._held = held
            self._end_period(now)
            self._periods.clear()
        if now < self._since + REPORT_NS:
            return None
        self._end_period(now)
        window = now - self._periods[0][0]
        times = Counter[Shard]()
        for _, period in self._periods:
            times.update(period)
        shards = tuple((shard, ns / window) for shard, ns in times.items() if shard != _NAMED)
        return LoadReport(held, window, times.total() / window, shards)

    def _end_period(self, now: int) -> None:
        period = {shard: time.ns for shard, time in self._times.items() if time.ns}
        for shard in period:
            self._times[shard].ns = 0
        self._periods.append((self._since, period))
        self._since = now
