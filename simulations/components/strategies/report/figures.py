"""The metrics reported by a strategy comparison. The tables, the plot and the JSON document all use this list."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from coordinator.cli.display.output import format_duration, size
from simulations.components.strategies.measures import Measures
from simulations.components.strategies.script import Setup

HOUR: Final = 3600


def number(value: float) -> str:
    """``0.25``, ``12``, ``1,200``."""
    return f"{value:,.0f}" if value >= 10 else f"{value:.2g}"


def duration(seconds: float) -> str:
    """``0.3 ms``, ``12.4 s``, ``2.5 min``, ``3.0 h``: short enough for a cell."""
    if seconds < 60:
        return format_duration(seconds * 1000)
    return f"{seconds / 60:.1f} min" if seconds < HOUR else f"{seconds / HOUR:,.1f} h"


def amount(count: float) -> str:
    """Format a byte count."""
    return size(round(count))


def _percent(share: float) -> str:
    return f"{share * 100:.0f} %"


def _hourly(measures: Measures, total: float) -> float:
    return total * HOUR / measures.overhead.seconds


def time_lost(measures: Measures, setup: Setup) -> float:
    """Seconds of an hour that the average participant loses to pauses, recoveries and undone turns."""
    by_failures = measures.losses.seconds / measures.losses.failures * HOUR / setup.mtbf
    return (_hourly(measures, measures.overhead.pause) + by_failures) / len(setup.traffic.members)


class Figure(NamedTuple):
    """One metric, with functions to compute and format it. Lower is always better."""

    key: str
    label: str
    words: Callable[[float], str]
    value: Callable[[Measures, Setup], float | None]

    def text(self, measures: Measures, setup: Setup) -> str:
        """Return the formatted value."""
        value = self.value(measures, setup)
        return "-" if value is None else self.words(value)


GROUPS: Final = {
    "Each failure": (
        Figure("lost_turns_median", "turns lost", number, lambda of, _: of.losses.turns.quantile(0.5)),
        Figure("lost_turns_p99", "turns lost, p99", number, lambda of, _: of.losses.turns.quantile(0.99)),
        Figure("recovery_seconds_median", "recovery", duration, lambda of, _: of.losses.recovery.quantile(0.5)),
        Figure("recovery_seconds_p99", "recovery, p99", duration, lambda of, _: of.losses.recovery.quantile(0.99)),
    ),
    "How far back": (
        Figure("checkpoints_back_median", "checkpoints", number, lambda of, _: of.losses.back.quantile(0.5)),
        Figure("checkpoints_back_max", "checkpoints, most", number, lambda of, _: of.losses.back.quantile(1)),
        Figure("to_start_share", "to the start", _percent, lambda of, _: of.losses.to_start / of.losses.failures),
    ),
    "Each hour": (
        Figure("written_bytes_per_hour", "written", amount, lambda of, _: _hourly(of, of.overhead.written_bytes)),
        Figure("checkpoints_per_hour", "checkpoints", number, lambda of, _: _hourly(of, of.overhead.checkpoints)),
        Figure("forced_per_hour", "forced", number, lambda of, _: _hourly(of, of.overhead.forced)),
        Figure("extra_messages_per_hour", "extra messages", number, lambda of, _: _hourly(of, of.overhead.messages)),
        Figure("piggyback_bytes_per_hour", "piggyback", amount, lambda of, _: _hourly(of, of.overhead.piggyback_bytes)),
    ),
    "Waiting": (
        Figure("latency_seconds_median", "job", duration, lambda of, _: of.overhead.latency.quantile(0.5)),
        Figure("latency_seconds_p99", "job, p99", duration, lambda of, _: of.overhead.latency.quantile(0.99)),
        Figure(
            "checkpoint_seconds_median", "checkpoint", duration, lambda of, _: of.overhead.checkpoint_time.quantile(0.5)
        ),
        Figure(
            "pause_seconds_per_hour",
            "pause/h",
            duration,
            lambda of, setup: _hourly(of, of.overhead.pause) / len(setup.traffic.members),
        ),
        Figure("time_lost_seconds_per_hour", "time lost/h", duration, time_lost),
    ),
}
FIGURES: Final = {figure.key: figure for group in GROUPS.values() for figure in group}
LEGEND: Final = (
    "Values per failure, job and checkpoint are medians unless marked. Pause and time lost are per participant. "
    "Time lost is the sum of pauses, recovery downtime and undone turns."
)
