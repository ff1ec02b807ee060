"""Checks that numbered messages reach their receiver once, in order and intact (invariant I6).

A receiver counts errors in its own state. This oracle reads the counts at each cut.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import MutableMapping

WRONG: Final = {
    "lost": "never came",
    "late": "came after one that was sent later",
    "twice": "came twice",
    "spoiled": "came with a wrong header or other bytes",
}
GAP_MAX: Final = 1_000


def arrived(next_of: MutableMapping[int, int], gaps: MutableMapping[str, int], source: int, number: int) -> str:
    """Record the arrival of a numbered message.

    Args:
        next_of: Source -> the number that comes next; part of the receiver's state.
        gaps: ``source:number`` of missing numbers; part of the receiver's state.
        source: The sender. Its first number is arbitrary, because it may have started before the receiver.
        number: The number that has arrived.

    Returns:
        What is wrong with it: ``late``, ``twice``, or "". Lost numbers stay in `gaps`.
    """
    expected = next_of.get(source, number)
    if number < expected:
        return "late" if gaps.pop(f"{source}:{number}", 0) else "twice"
    for missing in range(expected, min(number, expected + GAP_MAX)):
        gaps[f"{source}:{missing}"] = 1
    next_of[source] = number + 1
    return ""


def check_arrival(where: str, fields: dict[str, Any]) -> None:
    """Check a receiver's recorded state.

    Args:
        where: Context for the failure message.
        fields: With ``gaps``, and counts ``late``, ``twice``, ``spoiled``.

    Raises:
        Violation: I6.
    """
    counts = {**fields, "lost": len(fields.get("gaps", ()))}
    for problem, description in WRONG.items():
        if counts.get(problem):
            raise Violation("I6", f"{where}: {counts[problem]} {description}")
