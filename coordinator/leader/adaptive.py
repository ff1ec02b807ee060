"""Computes the epoch interval of the ``adaptive`` policy.

The overhead budget sets the interval: an epoch may be open for a given share of the time. Frequent failures make a
shorter interval cheaper, because each one undoes half an interval of work on average. Daly's optimum applies then.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from coordinator.policy import PolicySettings


class Interval(NamedTuple):
    """The time between the starts of two epochs, with an explanation for operators."""

    ns: int
    why: str


def daly(cost: float, mtbf: float) -> float:
    """The best time between the end of a checkpoint and the next one, in the unit of the arguments.

    Args:
        cost: How long a checkpoint takes.
        mtbf: Mean time between failures.
    """
    if cost >= 2 * mtbf:
        return mtbf
    ratio = cost / (2 * mtbf)
    return math.sqrt(2 * cost * mtbf) * (1 + math.sqrt(ratio) / 3 + ratio / 9) - cost


def choose_interval(policy: PolicySettings, *, cost_ns: int | None, mtbf_ns: int | None) -> Interval:
    """The interval for a measured cost and time between failures. None stands for no epoch, or no failure."""
    if cost_ns is None:
        return Interval(policy.min_interval_ns, "no epoch has been measured yet")
    ns = round(cost_ns * 100 / policy.overhead_percent)
    why = f"an epoch takes {_seconds(cost_ns)}, which is {policy.overhead_percent:g} % of {_seconds(ns)}"
    if mtbf_ns is not None and (best := round(daly(cost_ns, mtbf_ns)) + cost_ns) < ns:
        ns = best
        why += f"; with a rollback every {_seconds(mtbf_ns)}, {_seconds(ns)} loses less work (Daly's formula)"
    if ns < policy.min_interval_ns:
        return Interval(policy.min_interval_ns, f"{why}; the minimum interval is longer")
    if ns > policy.max_interval_ns:
        return Interval(policy.max_interval_ns, f"{why}; the maximum interval is shorter")
    return Interval(ns, why)


def _seconds(ns: int) -> str:
    seconds = ns / 1e9
    return f"{seconds:.3g} s" if seconds < 100 else f"{seconds:,.0f} s"
