"""Mutants of rows 1 to 6 of the replay rule, and of ``cleancut check``. The `payrolls` workload catches them.

Row 7 needs a commit, so its mutant is ``commit-forgets-effects`` in `simulations.mutants.execution.edits`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.steps import identify, rivals, verdicts
from participant.agents.steps.heuristics import forms
from participant.agents.steps.matching import Matcher
from participant.agents.steps.verdicts import Evidence, Verdict
from participant.testing.check.rehearsal import Rehearsal

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


def _returns(owner: object, name: str, *, result: object) -> Callable[[Patcher], None]:
    return lambda patcher: patcher.method(owner, name, lambda _: lambda *_arguments, **_keywords: result)


def _misjudged(right: Verdict, wrong: Verdict) -> Callable[[Patcher], None]:
    def mutate(judge: Callable[[Evidence], Verdict]) -> Callable[[Evidence], Verdict]:
        return lambda evidence: wrong if judge(evidence) is right else judge(evidence)

    return lambda patcher: patcher.method(verdicts, "judge", mutate)


def _any_edit_ties(patcher: Patcher) -> None:
    patcher.method(rivals, "_may_be_reordered", lambda _: lambda recorded, call: recorded.situation != call.situation)


def _parked_turn_unreported(patcher: Patcher) -> None:
    patcher.method(
        Rehearsal, "turn_parked", lambda _: lambda self, outcome: self._ended(outcome.agent, outcome.message)
    )


BUGS: Final = {
    "library-data-ignored": (
        "row 1: a library's data does not count by content",
        _returns(forms, "data_content", result=["equal"]),
    ),
    "similar-call-diverges": (
        "row 2: a call that differs only in a clock reading diverges",
        _returns(identify, "find_variables", result=None),
    ),
    "rotated-key-diverges": (
        "row 3: an unchanged program stops at another self or closure",
        _returns(verdicts, "is_incidental", result=False),
    ),
    "reworded-step-diverges": (
        "row 4: a workflow stops at a step that a deploy has reworded",
        _returns(verdicts, "is_edit", result=False),
    ),
    "wrong-guess-unnoticed": (
        "row 5: a call runs although it fits a record better than its taker",
        _returns(Matcher, "wrongly_taken", result=None),
    ),
    "unrelated-edit-ties": ("row 5: an edit elsewhere in a step's module stops a loop", _any_edit_ties),
    "other-call-takes-record": (
        "row 6: a call that differs in any other way takes the next record",
        _misjudged(Verdict.DIVERGED, Verdict.EDITED),
    ),
}
"""Mutant name -> (description, patch)."""
CHECK_BUGS: Final = {
    "check-passes-parked-turn": ("check passes a turn that the deploy will park", _parked_turn_unreported),
}
