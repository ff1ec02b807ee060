"""I70: what a restore leaves out stays left out, and nothing else is. The evidence is what epochs, users and handlers have seen."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from simulations.world.violations import Violation

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping


@dataclass(slots=True)
class Given:
    """One input. Its numbers are incarnations."""

    taker: str
    agent: str
    sent_in: int
    acknowledged_in: int = 0
    last_run_in: int = 0
    told: str = ""
    """What its caller hears in the end."""


@dataclass(slots=True)
class Order:
    """A restore that leaves input out."""

    held: Collection[str]
    """The inputs that its epoch has."""
    tokens: tuple[str, ...] = ()
    """Empty: all later input."""
    incarnation: int = 0
    """The one that it began; 0: none."""

    def hits(self, name: str, taken_in: int) -> bool:
        """Whether it leaves out an input that was taken then."""
        if self.tokens:
            return bool(self.incarnation) and name in self.tokens
        return name not in self.held and 0 < taken_in < self.incarnation


def check_left_out(given: Mapping[str, Given], orders: Collection[Order], handled: Mapping[str, int]) -> None:
    """Judge the end of a run. `handled` says how often each input has changed state.

    Raises:
        Violation: I70.
    """
    for name, each in given.items():
        count, problem = handled.get(name, 0), ""
        since = min((x.incarnation for x in orders if x.hits(name, each.acknowledged_in)), default=0)
        if since and (count or each.last_run_in >= since):
            problem = f"is left out since incarnation {since}, and was handled in {each.last_run_in}"
        elif count > 1 or (each.acknowledged_in and not count and not any(x.hits(name, each.sent_in) for x in orders)):
            problem = f"is not left out, and is handled {count} times"
        elif each.acknowledged_in and ("answered" if count else "left out by the restore") not in each.told:
            problem = f"is handled {count} times, and its caller is told {each.told!r}"
        if problem:
            raise Violation("I70", f"{name} {problem}")
