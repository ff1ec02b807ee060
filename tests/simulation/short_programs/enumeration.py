"""Enumerates the cases: each program without a fault, then with each fault that its run has offered, and so on.

A case is left out if its first action alone, with the same faults, never gets past that action. Its run would be the
same as the shorter one. Rejections and cancellations are never left out, since what follows decides about their end.
"""

import itertools
from collections.abc import Callable, Iterator
from typing import NamedTuple

from tests.simulation.short_programs.agents import FORMS
from tests.simulation.short_programs.faults import Fault, Kind
from tests.simulation.short_programs.programs import ACTIONS, is_saga
from tests.simulation.short_programs.runner import Result, run
from tests.simulation.short_programs.world import Case


def _is_slow_replay(earlier: tuple[Fault, ...], fault: Fault) -> bool:
    return fault.kind == Kind.SLOW and all(other.kind != Kind.SLOW for other in earlier)


def single_faults(earlier: tuple[Fault, ...], fault: Fault) -> bool:
    """Any one fault, a lost answer before an outage, a crash during a retry, and a slow replay after any of them."""
    if not earlier or _is_slow_replay(earlier, fault):
        return True
    kinds = [other.kind for other in earlier]
    if kinds == [Kind.LOST]:
        return fault.kind == Kind.DOWN and fault.point in {earlier[0].point, "find"}
    return kinds == [Kind.ERROR] and fault == Fault(Kind.CRASH, "start")


def pairs_of_faults(earlier: tuple[Fault, ...], fault: Fault) -> bool:
    """Any two faults in a row, and a slow replay after them."""
    return len(earlier) < 2 or _is_slow_replay(earlier, fault)


class Suite(NamedTuple):
    length: int
    may_follow: Callable[[tuple[Fault, ...], Fault], bool]


SUITES = {
    "one-action": Suite(1, single_faults),
    "two-faults": Suite(1, pairs_of_faults),
    "two-actions": Suite(2, single_faults),
}
QUICK_SUITE = "one-action"


class Part(NamedTuple):
    """The programs of a suite and form that begin with one action. Each part is one test."""

    suite: str
    form: str
    first: str

    def __str__(self) -> str:
        return "/".join(self)

    def programs(self) -> list[tuple[str, ...]]:
        """Saga actions are combined only with each other, since nothing else in a block is compensated."""
        others = [name for name in ACTIONS if is_saga((name,)) == is_saga((self.first,))]
        rests = itertools.product(others, repeat=SUITES[self.suite].length - 1)
        return [(self.first, *rest) for rest in rests]


PARTS = [Part(suite, form, first) for suite in SUITES for form in FORMS for first in ACTIONS]


def explore(part: Part) -> dict[Case, Result]:
    """Run all cases of a part."""
    may_follow = SUITES[part.suite].may_follow

    def runs_of(case: Case, left_out: set[tuple[Fault, ...]]) -> Iterator[tuple[Case, Result]]:
        result = run(case)
        yield case, result
        for fault in result.next_faults:
            faults = (*case.faults, fault)
            if may_follow(case.faults, fault) and faults not in left_out:
                yield from runs_of(case._replace(faults=faults), left_out)

    alone = dict(runs_of(Case(part.form, (part.first,)), set()))
    if SUITES[part.suite].length == 1:
        return alone
    get_past = [case.faults for case, result in alone.items() if result.has_reached_end]
    on_the_way = {faults[:end] for faults in get_past for end in range(len(faults) + 1)}
    end_early = {case.faults for case in alone if not any(fault.gives_up for fault in case.faults)} - on_the_way
    return dict(pair for actions in part.programs() for pair in runs_of(Case(part.form, actions), end_early))
