"""Formats metrics in Prometheus' text format, which is too simple to need a library.

Labels are states and causes, never ids of participants, so that the number of series does not grow with the cluster.
"""

from __future__ import annotations

from decimal import Decimal
from itertools import accumulate
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from protocol.measures import DurationHistogram

Number = int | float | Decimal

_BUCKET_BITS = range(14, 43, 2)
"""From 16 microseconds to 73 minutes."""

RAFT_HELP = {
    "applied": "Newest entry of the replicated log that this coordinator has applied.",
    "commit": "Newest entry of the replicated log that a quorum has.",
    "journal_bytes": "Size of this coordinator's journal.",
    "journal_syncs": "Syncs of the journal since this coordinator's start.",
    "log_entries": "Entries in this coordinator's journal.",
    "ready": "1 if this coordinator has caught up with the replicated log.",
    "rejoining": "1 while this coordinator recovers its lost data from its peers.",
    "snapshot_at": "Newest entry in this coordinator's snapshot of the replicated log.",
    "submitted": "Entries that were proposed here and have no outcome yet.",
    "tick_age_ms": "Time since Raft's thread ran last. Hundreds of milliseconds mean that it is starved.",
}


class Exposition:
    """Collects metrics and writes them as text. Their names begin with ``cleancut_`` and the `prefix`."""

    CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

    def __init__(self, prefix: str = "") -> None:
        self._prefix = f"cleancut_{prefix}"
        self._lines: list[str] = []

    def gauge(self, name: str, text: str, value: Number) -> None:
        """A number that goes up and down."""
        self._family(name, "gauge", text, {"": value}, "")

    def counter(self, name: str, text: str, value: Number) -> None:
        """A number that only grows while the process lives."""
        self._family(name, "counter", text, {"": value}, "")

    def gauges(self, name: str, text: str, label: str, values: Mapping[str, Number]) -> None:
        """One gauge per label value."""
        self._family(name, "gauge", text, values, label)

    def counters(self, name: str, text: str, label: str, values: Mapping[str, Number]) -> None:
        """One counter per label value."""
        self._family(name, "counter", text, values, label)

    def histograms(self, name: str, text: str, label: str, values: Mapping[str, DurationHistogram]) -> None:
        """One histogram of seconds per label value."""
        self._family(name, "histogram", text, {}, label)
        for value_of_label, times in sorted(values.items()):
            labels = f'{label}="{_escaped(value_of_label)}"'
            counts = list(accumulate(times.counts))
            buckets = [*((str(2**bits / 1e9), counts[bits]) for bits in _BUCKET_BITS), ("+Inf", counts[-1])]
            self._lines += (f'{self._prefix}{name}_bucket{{{labels},le="{bound}"}} {count}' for bound, count in buckets)
            self._lines.append(f"{self._prefix}{name}_sum{{{labels}}} {times.total / 1e9}")
            self._lines.append(f"{self._prefix}{name}_count{{{labels}}} {counts[-1]}")

    def _family(self, name: str, kind: str, text: str, values: Mapping[str, Number], label: str) -> None:
        self._lines += [f"# HELP {self._prefix}{name} {text}", f"# TYPE {self._prefix}{name} {kind}"]
        for value_of_label in sorted(values):
            labels = f'{{{label}="{_escaped(value_of_label)}"}}' if label else ""
            self._lines.append(f"{self._prefix}{name}{labels} {values[value_of_label]}")

    def text(self) -> str:
        """The whole exposition."""
        return "\n".join(self._lines) + "\n"


def _escaped(value: str) -> str:
    return value.replace("\\", r"\\").replace("\n", r"\n").replace('"', r"\"")
