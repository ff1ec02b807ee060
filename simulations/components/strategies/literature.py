"""Compares simulated results with the CheckMate paper (ICDE 2024) and with Young's and Daly's optimal intervals.

`docs/reference/strategies.md` lists the sources and explains the differences.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Final, NamedTuple

from coordinator.leader.adaptive import daly
from simulations.components.strategies.report.figures import FIGURES
from simulations.components.strategies.runs import Comparison
from simulations.components.strategies.script import Setup
from simulations.components.strategies.traffic import TURN_SECONDS, Flow, Member, Traffic

CHECKMATE: Final = ("aligned", "uncoordinated", "hmnr")
"""Our equivalents of CheckMate's coordinated, uncoordinated and communication-induced protocols."""
HOT_SHARES: Final = {"uniform": 0.0, "skewed": 0.3}
_CLAIMS: Final = (
    ("uniform", "aligned", "uncoordinated"),
    ("uniform", "aligned", "hmnr"),
    ("skewed", "uncoordinated", "aligned"),
)
"""Claims from CheckMate's abstract, as (load, better strategy, worse strategy)."""
_JUDGED_BY: Final = (
    "latency_seconds_median",
    "latency_seconds_p99",
    "checkpoint_seconds_median",
    "recovery_seconds_median",
)
_TIE: Final = 0.05
_WORKERS: Final = 4
_INTERVALS: Final = (
    (0.2, 600, None),
    (30, 3600, None),
    (300, 86_400, 117 * 60),
    (300, 21_600, 57 * 60),
    (300, 900, 546),
    (900, 1800, None),
    (3600, 1500, None),
)
"""Seconds: the cost of a checkpoint, the time between failures, and the optimum in Daly's figures 3 to 5."""


def dataflow(load: str) -> Setup:
    """Three stages of four workers, with a shuffle between them. Under uniform load each works half of the time.

    Under skew a share of all jobs goes to one worker of the middle stage, beside its part of the rest.
    """
    rate = 0.5 / TURN_SECONDS
    hot = HOT_SHARES[load]
    shares = [(1 - hot) / _WORKERS + hot * (who == 0) for who in range(_WORKERS)]
    rates = [*[rate] * _WORKERS, *(rate * _WORKERS * share for share in shares), *[rate] * _WORKERS]
    flows = []
    for middle, share in enumerate(shares, _WORKERS):
        for who in range(_WORKERS):
            flows += [Flow(who, middle, rate * share), Flow(middle, 2 * _WORKERS + who, rate * share)]
    members = tuple(Member(f"p{who}", member_rate) for who, member_rate in enumerate(rates))
    return Setup(Traffic(load, members, tuple(flows)), interval=5)


class Verdict(NamedTuple):
    """One of CheckMate's claims, evaluated on one metric."""

    load: str
    better: str
    worse: str
    figure: str
    values: tuple[float, float]
    verdict: str
    """``agrees``, ``differs``, or ``tie`` within 5 %."""


def verdicts(comparisons: Mapping[str, Comparison]) -> Iterator[Verdict]:
    """Evaluate each claim on each metric."""
    for load, better, worse in _CLAIMS:
        comparison = comparisons[load]
        for key in _JUDGED_BY:
            a, b = (FIGURES[key].value(comparison.measures[name], comparison.setup) for name in (better, worse))
            assert a is not None, "each run has jobs and checkpoints before its first failure"
            assert b is not None
            if math.isclose(a, b, rel_tol=_TIE):
                verdict = "tie"
            elif a < b:
                verdict = "agrees"
            else:
                verdict = "differs"
            yield Verdict(load, better, worse, key, (a, b), verdict)


def run_time(interval: float, cost: float, mtbf: float) -> float:
    """Expected time for one unit of work under Poisson failures. The time of a restart would only be a factor."""
    return mtbf * math.expm1((interval + cost) / mtbf) / interval


def exact_interval(cost: float, mtbf: float) -> float:
    """The interval with the least `run_time`: the root of its derivative, by bisection."""
    low = 0.0
    high = mtbf
    for _ in range(60):
        middle = (low + high) / 2
        if 1 - middle / mtbf > math.exp(-(middle + cost) / mtbf):
            low = middle
        else:
            high = middle
    return low


class Intervals(NamedTuple):
    """Optimal checkpoint intervals in seconds. An excess is the relative slowdown compared with the exact optimum."""

    cost: float
    mtbf: float
    exact: float
    young: float
    young_excess: float
    daly: float
    daly_excess: float
    published: float | None


def intervals() -> Iterator[Intervals]:
    """Young's formula, and Daly's as the policy ``adaptive`` has it, against the exact optimum."""
    for cost, mtbf, published in _INTERVALS:
        exact = exact_interval(cost, mtbf)
        first = math.sqrt(2 * cost * mtbf)
        higher = daly(cost, mtbf)
        excess = [
            max(0, run_time(interval, cost, mtbf) / run_time(exact, cost, mtbf) - 1) for interval in (first, higher)
        ]
        yield Intervals(cost, mtbf, exact, first, excess[0], higher, excess[1], published)
