"""Summarizes a comparison of checkpointing strategies as text, tables and JSON."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from coordinator.cli.display.output import plural
from simulations.components.strategies.report.figures import FIGURES, GROUPS, HOUR, amount, duration, number, time_lost
from simulations.components.strategies.runs import Comparison

_DURABILITY: Final = {"chandy-lamport": "epoch", "log-based": "turn"}


def _failures(comparison: Comparison) -> int:
    return next(iter(comparison.measures.values())).losses.failures


def _range(values: Iterable[float], format_value: Callable[[float], str]) -> str:
    ordered = sorted(values)
    return " to ".join(dict.fromkeys((format_value(ordered[0]), format_value(ordered[-1]))))


def heading(comparison: Comparison) -> list[str]:
    """What was compared."""
    setup = comparison.setup
    traffic = setup.traffic
    members = setup.traffic.members
    turn = _range((member.turn_seconds for member in members), duration)
    state = _range((member.state_bytes for member in members), amount)
    change = _range((member.change_bytes for member in members), amount)
    return [
        f"{traffic.name}: {len(members)} participants, {number(traffic.rate)} turns a second, {turn} a turn",
        f"states of {state}, a turn changes {change}, messages of {amount(traffic.message_bytes)}",
        (
            f"checkpoints every {duration(setup.interval)}, failures every {duration(setup.mtbf)}; "
            f"{_failures(comparison)} failures in {plural(comparison.seeds, 'seed')}"
        ),
    ]


def tables(comparison: Comparison) -> Iterator[list[list[str]]]:
    """A table for each group of figures, with its headings in the first row."""
    for title, figures in GROUPS.items():
        rows = [
            [name, *(figure.text(measures, comparison.setup) for figure in figures)]
            for name, measures in comparison.measures.items()
        ]
        yield [[title, *(figure.label for figure in figures)], *rows]


def advice(comparison: Comparison) -> list[str]:
    """Return two sentences: which strategy loses the least time, and which of Cleancut's durability modes does."""
    setup = comparison.setup
    measures = comparison.measures
    lost = {name: time_lost(result, setup) for name, result in measures.items()}
    best, second, *_, worst = ranked = sorted(lost, key=lost.__getitem__)
    if lost[best] >= HOUR:
        return [
            (
                f"No strategy keeps up: even {best} needs {duration(lost[best])} "
                "for the checkpoints and failures of one hour."
            ),
            "Try a smaller --state or --change, or a longer --interval or --mtbf.",
        ]
    better, other = (name for name in ranked if name in _DURABILITY)

    def both(key: str) -> str:
        return " against ".join(FIGURES[key].text(measures[name], setup) for name in (better, other))

    overall = (
        f"Here {best} loses the least time: {duration(lost[best])} an hour for each participant, "
        f"against {duration(lost[second])} with {second} and {duration(lost[worst])} with {worst}."
    )
    product = (
        f'In Cleancut, durability="{_DURABILITY[better]}" ({better}) loses less time than "{_DURABILITY[other]}", '
        f"{both('time_lost_seconds_per_hour')} an hour: a failure undoes {both('lost_turns_median')} turns, "
        f"it writes {both('written_bytes_per_hour')} an hour, and a slow job (p99) takes {both('latency_seconds_p99')}."
    )
    return [overall, product]


def caveats(comparison: Comparison) -> Iterator[str]:
    """Yield warnings about the limits of these results."""
    setup = comparison.setup
    if _failures(comparison) < 100:
        yield "With fewer than 100 failures their p99 is the worst one. --seeds 0..99 gives 400."
    if setup.simulated_mtbf < setup.mtbf:
        yield (
            f"To keep runs short, failures came every {duration(setup.simulated_mtbf)}. Time lost is scaled to --mtbf. "
            "A rollback to the start would lose more than is shown."
        )
        slow = [
            name
            for name, measures in comparison.measures.items()
            if (measures.losses.recovery.quantile(0.5) or 0) > setup.simulated_mtbf
        ]
        if slow:
            yield f"So recoveries overlapped, and the cost of one failure is uncertain for: {', '.join(slow)}."
    epoch, turn = (time_lost(comparison.measures[name], setup) for name in _DURABILITY)
    if math.isclose(epoch, turn, rel_tol=0.2):
        yield "The two durabilities lose about the same time. Choose by the bytes and the time of jobs."
    if setup.batch > 1:
        yield (
            f"Traffic is dense, so one simulated turn stands for {setup.batch:,} real ones. "
            "Jobs and alignment take longer than they would, and rare messages are rarer."
        )
    if behind := [name for name, measures in comparison.measures.items() if time_lost(measures, setup) > HOUR / 2]:
        yield f"These lose more than half of their time and may never catch up: {', '.join(behind)}."


def document(comparison: Comparison) -> dict[str, Any]:
    """The setup and all figures, for programs."""
    setup = comparison.setup
    traffic = comparison.setup.traffic
    names = [member.name for member in traffic.members]
    return {
        "workload": traffic.name,
        "participants": [member._asdict() for member in traffic.members],
        "channels": [{"source": names[a], "target": names[b], "rate": rate} for a, b, rate in traffic.flows],
        "message_bytes": traffic.message_bytes,
        "interval_seconds": setup.interval,
        "mtbf_seconds": setup.mtbf,
        "simulated_mtbf_seconds": setup.simulated_mtbf,
        "batch": setup.batch,
        "costs": setup.costs._asdict(),
        "seeds": comparison.seeds,
        "failures": _failures(comparison),
        "strategies": {
            name: {key: figure.value(measures, setup) for key, figure in FIGURES.items()}
            for name, measures in comparison.measures.items()
        },
    }
