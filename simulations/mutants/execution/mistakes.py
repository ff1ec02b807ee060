"""Mutants of the checks that ``strict`` makes in turns and state. The `mistakes` workload catches them."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from participant.agents.context import Context
from participant.agents.failures import dropped_messages
from participant.agents.hosting import turn
from participant.runtime.execution.replay.sequencer import Sequencer
from participant.runtime.execution.replay.unawaited import Unawaited
from participant.runtime.execution.scheduling import commits
from participant.runtime.execution.steps import dispatch
from participant.state import fields, held
from participant.state.history import Cell
from participant.state.in_step import ChangeDetector, StepWatch
from participant.state.retained_references import RetainedReferences

if TYPE_CHECKING:
    from collections.abc import Callable

    from simulations.world.patcher import Patcher

    Patch = Callable[[Patcher], None]


def _skipped(owner: object, name: str) -> Patch:
    return lambda patcher: patcher.method(owner, name, lambda _: lambda *_arguments: None)


def _checks_are_partial(patcher: Patcher) -> None:
    patcher.method(Cell, "is_fully_checked", lambda _: False)


def _enums_are_stored(patcher: Patcher) -> None:
    for module in (fields, held):
        patcher.method(module, "refusing_enums", lambda _: nullcontext)


def _ended_tasks_count(patcher: Patcher) -> None:
    patcher.method(Sequencer, "busy_lanes", lambda _: lambda self: {call.traits.lane for call in self.history.calls})


BUGS: Final[dict[str, tuple[str, Patch]]] = {
    "step-change-unseen": ("a step may change state in place", _skipped(ChangeDetector, "check")),
    "step-change-retried": ("a retry gets past a step that changed state", _skipped(dispatch, "refuse_lost_change")),
    "step-change-after-rollback": ("a rollback ends the watch on a step", _skipped(ChangeDetector, "outlive_turn")),
    "step-changes-copy": ("a step may change what it reads after a rollback", _skipped(StepWatch, "read_copy")),
    "step-assigns-state": ("a step may assign to a field", _skipped(StepWatch, "wrote")),
    "kept-change-unseen": ("a turn may change a kept reference", _skipped(RetainedReferences, "refuse_lost_changes")),
    "deep-change-unseen": ("strict checks only parts of a large value", _checks_are_partial),
    "enum-result-accepted": ("a step may return an enum under Any", _skipped(dispatch, "refuse_lost_enum")),
    "enum-state-accepted": ("a commit stores an enum under Any", _enums_are_stored),
    "change-committed-twice": (
        "a restarted handler commits its change again",
        _skipped(commits, "_check_restarted_changes"),
    ),
    "commit-beside-task": ("a commit forgets the step of a running task", _skipped(commits, "_check_other_tasks")),
    "dropped-step-unseen": ("a turn commits without a step that it never awaited", _skipped(Unawaited, "report")),
    "attribute-unseen": ("a turn may assign to an attribute that is no field", _skipped(turn, "check_assignments")),
    "unhandled-timer-unseen": ("a turn may set a timer that has no handler", _skipped(Context, "check_timer")),
    "compensation-dropped": ("a rejection may drop a compensation", _skipped(dropped_messages, "check_rejection")),
    "commit-after-task-refused": ("a task that has ended still fails a commit", _ended_tasks_count),
}
