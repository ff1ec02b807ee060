"""The measurements behind a participant's metrics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from protocol.limits import METRIC_NAMES_MAX

OTHERS: Final = "(others)"


class DurationHistogram:
    """A histogram of nanoseconds. Its bounds are powers of two, so a duration finds its bucket without a search."""

    __slots__ = ("counts", "total")

    def __init__(self) -> None:
        self.counts = [0] * 64
        """Bucket n counts the durations below 2**n that are not in a lower bucket."""
        self.total = 0

    def add(self, ns: int) -> None:
        """Count a duration."""
        self.counts[ns.bit_length()] += 1
        self.total += ns


class HistogramsByName(dict[str, DurationHistogram]):
    """Creates a histogram per name on demand. To bound cardinality, names beyond the limit share one."""

    def __missing__(self, name: str) -> DurationHistogram:
        return self.setdefault(name if len(self) < METRIC_NAMES_MAX else OTHERS, DurationHistogram())


class Measures(NamedTuple):
    """A point-in-time view of a participant's metrics."""

    statistics: Mapping[str, int]
    """As `Participant.statistics`."""
    turns: Mapping[str, DurationHistogram]
    """By the kind of the agent."""
    steps: Mapping[str, DurationHistogram]
    """Attempts, by the name of the step."""
    mailboxes: Mapping[str, list[int]]
    """Mailbox lengths of the agents in memory, by kind."""
