"""What a participant tells of its work, for its metrics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from protocol.limits import METRIC_NAMES_MAX

OTHERS: Final = "(others)"


class Times:
    """A histogram of nanoseconds. Its bounds are powers of two, so a duration finds its bucket without a search."""

    __slots__ = ("counts", "total")

    def __init__(self) -> None:
        self.counts = [0] * 64
        """At n: how many were below 2**n, and not below the bound before."""
        self.total = 0

    def add(self, ns: int) -> None:
        """Count a duration."""
        self.counts[ns.bit_length()] += 1
        self.total += ns


class TimesByName(dict[str, Times]):
    """Makes a histogram for each name that is asked for. A program may make names up, so later ones share one."""

    def __missing__(self, name: str) -> Times:
        return self.setdefault(name if len(self) < METRIC_NAMES_MAX else OTHERS, Times())


class Measures(NamedTuple):
    """At one moment."""

    statistics: Mapping[str, int]
    """As `Participant.statistics`."""
    turns: Mapping[str, Times]
    """By the kind of the agent."""
    steps: Mapping[str, Times]
    """Attempts, by the name of the step."""
    mailboxes: Mapping[str, list[int]]
    """By kind: the length of each agent's that is awake."""
