"""Mutants of the rules for edited waits, in both directions. The `waits` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from participant.agents.versions.policy import MessageVersions
from participant.runtime.execution.edits.edited_waits import EditedWaits
from participant.runtime.execution.edits.open_deadlines import OpenDeadlines
from participant.runtime.execution.edits.wait_guard import WaitGuard
from participant.runtime.execution.steps.leftover_questions import LeftoverQuestions

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher


def _without(owner: type, method: str) -> Callable[[Patcher], None]:
    return lambda patcher: patcher.method(owner, method, lambda _: lambda *_arguments, **_keywords: None)


BUGS: Final = {
    "unproven-code-acts": ("code that has departed from its waits acts at once", _without(EditedWaits, "depart")),
    "wait-length-ignored": ("a long wait ends with the expiry of a short one", _without(EditedWaits, "compare_length")),
    "question-text-ignored": ("an added question acts on another's answer", _without(EditedWaits, "compare_text")),
    "open-wait-not-recognized": ("edited code is held although it reaches its wait", _without(EditedWaits, "arrive")),
    "expired-deadline-reopens": ("a longer timeout waits again", _without(WaitGuard, "edited_timeout")),
    "removed-deadline-inherited": ("a wait ends when the removed open one would", _without(OpenDeadlines, "overtake")),
    "moved-question-ignored": ("a moved question counts as the open one", _without(EditedWaits, "has_lost_answer")),
    "removed-answer-reused": ("a question gets a removed one's answer", _without(EditedWaits, "is_removed_question")),
    "wait-before-step-reused": ("a wait gets the outcome of one before a step", _without(WaitGuard, "after_match")),
    "skipped-question-open": ("a workflow that has ended keeps a question", _without(LeftoverQuestions, "_end")),
    "renamed-field-ignored": (
        "a consumed message loses a field at level 2",
        _without(MessageVersions, "check_consumed"),
    ),
}
"""Mutant name -> (description, patch)."""
