"""Records in the coordinators' ledger which tasks (all work caused by one input) are paused or cancelled.

A cancellation is final. Its entry outlives the task, because a restore of an older epoch brings the messages back. An
entry that controls no work at present expires after `TASK_CONTROL_KEPT_NS`, or earlier if the table is full.
An expired cancellation frees its token, but returns with the restore of an epoch from before it, even to a full table.
Those are bounded too, so `LedgerState.cancellations_lost_before` says which epochs a restore must not go back to.

`LedgerState.tasks` is replaced and never modified, so the leader detects a change by identity.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import UNSET
from msgspec.structs import replace

from coordinator.ledger.commands import ControlTaskCommand, ControlTasksCommand, TaskEndedCommand, TasksEndedCommand
from coordinator.ledger.results import Result, no, yes
from protocol.control.tasks import CANCELLED, RESUMED, TaskControl
from protocol.limits import TASK_CONTROL_KEPT_NS, TASK_CONTROLS_MAX

if TYPE_CHECKING:
    from coordinator.ledger.records import LedgerState


def control_task(state: LedgerState, command: ControlTaskCommand | ControlTasksCommand) -> Result:
    """Pause, resume or cancel tasks."""
    if isinstance(command, ControlTaskCommand):
        command = ControlTasksCommand(tasks=(command.task,), mode=command.mode, by=command.by, at=command.at)
    changes = {}
    for token in command.tasks:
        current = state.tasks.get(token, TaskControl(RESUMED))
        if command.mode != CANCELLED and current.mode == CANCELLED and (command.agent or current.cancels_all):
            return no("task-cancelled", f"task {token!a} is cancelled; start it again with a new token")
        control = _next_control(current, command)
        if control.modes != current.modes:
            changes[token] = control
    if not changes:
        return yes(changed=False)
    tasks = state.tasks | changes
    excess = len(tasks) - TASK_CONTROLS_MAX
    if excess > 0:
        inactive = sorted((control.at, token) for token, control in tasks.items() if _is_inactive(control))
        if len(inactive) < excess:
            return no("full", f"{TASK_CONTROLS_MAX} tasks are paused or being cancelled; resume or cancel paused ones")
        displaced = {token: tasks.pop(token) for _, token in inactive[:excess]}
        _remember_cancellations(state, displaced)
    state.tasks = tasks
    return yes(changed=True)


def _next_control(current: TaskControl, command: ControlTasksCommand) -> TaskControl:
    own, others = current.modes
    if own != CANCELLED:
        own = command.mode
    # A requester that is bound to one agent must not stop the others. A resume stops nothing.
    if not command.agent or command.mode == RESUMED:
        others = command.mode
    if own == others:
        return TaskControl(own, command.by, command.at)
    return TaskControl(own, command.by, command.at, agent=command.agent or current.agent, others=others)


def free_controls(state: LedgerState) -> int:
    """Return how many more tasks can be paused or cancelled now."""
    return TASK_CONTROLS_MAX - sum(not _is_inactive(control) for control in state.tasks.values())


def end_task(state: LedgerState, command: TaskEndedCommand | TasksEndedCommand) -> Result:
    """Record that an epoch has no work of some cancelled tasks."""
    if command.incarnation != state.incarnation:
        return no("incarnation-changed", "a rollback may have brought the task back")
    tokens = (command.task,) if isinstance(command, TaskEndedCommand) else command.tasks
    state.tasks = state.tasks | {
        token: replace(state.tasks[token], at=command.at, ended_in=command.epoch)
        for token in tokens
        if token in state.tasks and state.tasks[token].mode == CANCELLED
    }
    return yes()


def reopen_tasks(state: LedgerState) -> None:
    """After a rollback, have the cancellations that were completed since its epoch carried out again."""
    undone = {token: control for token, control in state.tasks.items() if control.ended_in > state.base}
    expired = state.expired_cancellations or {}
    returning = [token for token in expired if expired[token].ended_in > state.base and token not in state.tasks]
    undone |= {token: expired[token] for token in sorted(returning)}
    if undone:
        state.tasks = state.tasks | {token: replace(control, ended_in=0) for token, control in undone.items()}


def expire_tasks(state: LedgerState, now: int) -> None:
    """Remove old inactive entries. `now` is the wall clock of the command that is being applied."""
    oldest = now - TASK_CONTROL_KEPT_NS
    kept = {
        token: control for token, control in state.tasks.items() if control.at > oldest or not _is_inactive(control)
    }
    expired = {token: control for token, control in state.tasks.items() if token not in kept}
    _remember_cancellations(state, expired)
    if len(kept) < len(state.tasks):
        state.tasks = kept


def _remember_cancellations(state: LedgerState, expired: dict[str, TaskControl]) -> None:
    """Add the cancellations among `expired`. Drop those that ended before all kept epochs, and any excess."""
    known = (state.expired_cancellations or {}) | {token: entry for token, entry in expired.items() if entry.ended_in}
    needed = [(token, control) for token, control in known.items() if control.ended_in > state.horizon]
    # Sorted, because a coordinator that has loaded a snapshot may have another order.
    needed.sort(key=lambda entry: (-entry[1].ended_in, entry[0]))
    kept = dict(needed[:TASK_CONTROLS_MAX])
    state.expired_cancellations = kept or UNSET
    if dropped := [control.ended_in for token, control in known.items() if token not in kept]:
        state.cancellations_lost_before = max(state.cancellations_lost_before or 0, *dropped)


def _is_inactive(control: TaskControl) -> bool:
    return control.mode == RESUMED or control.ended_in > 0
