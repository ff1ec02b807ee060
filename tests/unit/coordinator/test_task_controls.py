"""Controls for many tasks, and for one agent of a task."""

from types import SimpleNamespace

import pytest

from coordinator.ledger import Ledger, tasks
from coordinator.ledger.commands import ControlTasksCommand, TasksEndedCommand


@pytest.mark.parametrize(
    ("requests", "modes"),
    [
        ([("cancelled", "chat/ann")], ("cancelled", "resumed")),
        ([("paused", ""), ("cancelled", "chat/ann")], ("cancelled", "paused")),
        ([("cancelled", "chat/ann"), ("paused", ""), ("resumed", "")], ("cancelled", "resumed")),
        ([("cancelled", ""), ("cancelled", "chat/ann")], ("cancelled", "cancelled")),
        ([("paused", "chat/ann"), ("paused", "")], ("paused", "paused")),
    ],
)
def test_a_control_for_one_agent_combines_with_an_operators(requests, modes):
    state = SimpleNamespace(tasks={})
    for mode, agent in requests:
        assert tasks.control_task(state, ControlTasksCommand(tasks=("job",), mode=mode, agent=agent))["ok"]
    assert state.tasks["job"].modes == modes


def test_a_batch_is_refused_whole_until_ended_cancellations_make_room(monkeypatch):
    monkeypatch.setattr(tasks, "TASK_CONTROLS_MAX", 3)
    state = Ledger("shop").state
    tasks.control_task(state, ControlTasksCommand(tasks=("a", "b"), mode="cancelled"))
    later = ControlTasksCommand(tasks=("c", "d", "e"), mode="cancelled")
    assert tasks.control_task(state, later)["code"] == "full"
    assert tasks.free_controls(state) == 1
    tasks.end_task(state, TasksEndedCommand(tasks=("a", "b"), epoch=1, incarnation=1))
    assert tasks.control_task(state, later)["ok"]
    assert list(state.tasks) == ["c", "d", "e"]
