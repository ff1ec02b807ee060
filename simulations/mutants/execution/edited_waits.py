"""Mutants of the rules for edited waits, in both directions. The `waits` workload catches them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from participant.agents.versions.policy import MessageVersions
from participant.legacy.edits.edited_waits import EditedWaits
from participant.legacy.edits.open_deadlines import OpenDeadlines
from participant.legacy.edits.wait_guard import WaitGuard
from participant.runtime.execution.steps.leftover_questions import LeftoverQuestions
from simulations.mutants import setups
from simulations.mutants.registry import mutant

if TYPE_CHECKING:
    from simulations.world.patcher import Patcher

_WITHOUT_SCRIPTS: Final[dict[str, Any]] = {"blind": False, "workload": "waits", "world": setups.NO_SCRIPTS}


def _without(patcher: Patcher, owner: type, method: str) -> None:
    patcher.method(owner, method, lambda _: lambda *_arguments, **_keywords: None)


@mutant("unproven-code-acts", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def unproven_code_acts(patcher: Patcher) -> None:
    """Code that has departed from its waits acts at once."""
    _without(patcher, EditedWaits, "depart")


@mutant("wait-length-ignored", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def wait_length_ignored(patcher: Patcher) -> None:
    """A long wait ends with the expiry of a short one."""
    _without(patcher, EditedWaits, "compare_length")


@mutant("question-text-ignored", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def question_text_ignored(patcher: Patcher) -> None:
    """An added question acts on another's answer."""
    _without(patcher, EditedWaits, "compare_text")


@mutant("open-wait-not-recognized", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def open_wait_not_recognized(patcher: Patcher) -> None:
    """Edited code is held although it reaches its wait."""
    _without(patcher, EditedWaits, "arrive")


@mutant("expired-deadline-reopens", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def expired_deadline_reopens(patcher: Patcher) -> None:
    """A longer timeout waits again."""
    _without(patcher, WaitGuard, "edited_timeout")


@mutant("removed-deadline-inherited", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def removed_deadline_inherited(patcher: Patcher) -> None:
    """A wait ends when the removed open one would."""
    _without(patcher, OpenDeadlines, "overtake")


@mutant("moved-question-ignored", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def moved_question_ignored(patcher: Patcher) -> None:
    """A moved question counts as the open one."""
    _without(patcher, EditedWaits, "has_lost_answer")


@mutant("removed-answer-reused", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def removed_answer_reused(patcher: Patcher) -> None:
    """A question gets a removed one's answer."""
    _without(patcher, EditedWaits, "is_removed_question")


@mutant("wait-before-step-reused", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def wait_before_step_reused(patcher: Patcher) -> None:
    """A wait gets the outcome of one before a step."""
    _without(patcher, WaitGuard, "after_match")


@mutant("skipped-question-open", caught_by="I100 I102", **_WITHOUT_SCRIPTS)
def skipped_question_open(patcher: Patcher) -> None:
    """A workflow that has ended keeps a question."""
    _without(patcher, LeftoverQuestions, "_end")


@mutant("renamed-field-ignored", caught_by="I100 I102", blind=False, workload="waits")
def renamed_field_ignored(patcher: Patcher) -> None:
    """A consumed message loses a field."""
    _without(patcher, MessageVersions, "check_consumed")
