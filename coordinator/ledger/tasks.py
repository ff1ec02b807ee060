"""Records in the coordinators' ledger which tasks (all work caused by one input) are paused or cancelled.

A cancellation is final. Its entry outlives the task, because a restore of an older epoch brings the messages back. An
entry that controls no work at present expires after `TASK_CONTROL_KEPT_NS`, or earlier if the table is full.

`LedgerState.tasks` is replaced and never modified, so the leader detects a change by identity.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from coordinator.ledger.results import Result, no, yes
from protocol.control.tasks import CANCELLED, RESUMED, TaskControl
from protocol.limits import TASK_CONTROL_KEPT_NS, TASK_CONTROLS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.commands import ControlTaskCommand, TaskEndedCommand
    from coordinator.ledger.records import LedgerState


def control_task(state: LedgerState, command: ControlTaskCommand) -> Result:
    """Pause, resume or cancel a task."""
    current = state.tasks.get(command.task)
    mode = RESUMED if current is None else current.mode
    if mode == command.mode:
        return yes(changed=False)
    if mode == CANCELLED:
        return no("task-cancelled", f"task {command.task!a} is cancelled; start it again with a new token")
    tasks = {**state.tasks, command.task: TaskControl(command.mode, command.by, command.at)}
    if len(tasks) > TASK_CONTROLS_MAX:
        inactive = [(control.at, token) for token, control in tasks.items() if _is_inactive(control)]
        if not inactive:
            return no("full", f"{TASK_CONTROLS_MAX} tasks are paused or being cancelled; resume or cancel paused ones")
        del tasks[min(inactive)[1]]
    state.tasks = tasks
    return yes(changed=True)


def end_task(state: LedgerState, command: TaskEndedCommand) -> Result:
    """Record that an epoch has no work of a cancelled task."""
    if command.incarnation != state.incarnation:
        return no("incarnation-changed", "a rollback may have brought the task back")
    control = state.tasks.get(command.task)
    if control is not None and control.mode == CANCELLED:
        state.tasks = {**state.tasks, command.task: replace(control, at=command.at, ended_in=command.epoch)}
    return yes()


def reopen_tasks(state: LedgerState) -> None:
    """After a rollback, have the cancellations that were completed since its epoch carried out again."""
    undone = {token: control for token, control in state.tasks.items() if control.ended_in > state.base}
    if undone:
        state.tasks = state.tasks | {token: replace(control, ended_in=0) for token, control in undone.items()}


def expire_tasks(state: LedgerState, now: int) -> None:
    """Remove old inactive entries. `now` is the wall clock of the command that is being applied."""
    oldest = now - TASK_CONTROL_KEPT_NS
    kept = {
        token: control for token, control in state.tasks.items() if control.at > oldest or not _is_inactive(control)
    }
    if len(kept) < len(state.tasks):
        state.tasks = kept


def _is_inactive(control: TaskControl) -> bool:
    return control.mode == RESUMED or control.ended_in > 0
