"""The metrics collected for one checkpointing strategy. Times are in seconds."""

from __future__ import annotations

import math
from collections import Counter
from dataclasses import dataclass, field, fields
from typing import NamedTuple, Self


class Samples:
    """A histogram with four significant digits, so memory is bounded and the order of seeds does not matter."""

    def __init__(self) -> None:
        self.counts: Counter[float] = Counter()

    def add(self, value: float) -> None:
        """Count a value."""
        self.counts[float(f"{value:.4g}")] += 1

    def __iadd__(self, other: Samples) -> Self:
        self.counts.update(other.counts)
        return self

    def quantile(self, share: float) -> float | None:
        """The value of the nearest rank, if there is any."""
        rank = math.ceil(share * self.counts.total())
        for value, count in sorted(self.counts.items()):
            rank -= count
            if rank <= 0:
                return value
        return None


@dataclass
class Overhead:
    """What a strategy costs while nothing fails."""

    seconds: float = 0
    written_bytes: int = 0
    checkpoints: int = 0
    forced: int = 0
    pause: float = 0
    """Time spent capturing, encoding or blocked on alignment, summed over participants."""
    messages: int = 0
    piggyback_bytes: int = 0
    latency: Samples = field(default_factory=Samples)
    """From a job's arrival to the end of its last turn."""
    checkpoint_time: Samples = field(default_factory=Samples)
    """Time until a checkpoint, or an entire epoch, is stored."""


@dataclass
class Losses:
    """What failures cost."""

    failures: int = 0
    to_start: int = 0
    """Failures after which the failed participant has lost all its turns."""
    seconds: float = 0
    """Time lost to undone turns and recovery downtime, summed over participants."""
    turns: Samples = field(default_factory=Samples)
    back: Samples = field(default_factory=Samples)
    """Rollback distance in checkpoints, for the participant that rolls back furthest. 1 is its newest checkpoint."""
    recovery: Samples = field(default_factory=Samples)
    """Time until all participants are running and every undone turn has been redone."""


class Measures(NamedTuple):
    """The metrics of one run, or the sum of several."""

    overhead: Overhead
    losses: Losses

    def add(self, other: Measures) -> None:
        """Add a run."""
        for mine, theirs in ((self.overhead, other.overhead), (self.losses, other.losses)):
            for metric in fields(mine):
                total = getattr(mine, metric.name)
                more = getattr(theirs, metric.name)
                # Sums of multiples of a power of two are exact, so they do not depend on the order of seeds.
                total += round(more * 2**20) / 2**20 if isinstance(more, float) else more
                setattr(mine, metric.name, total)
