"""The ledger's table of task controls, and the rules by which an epoch may end a wait."""

from types import SimpleNamespace

from coordinator.leader.task_watch import Barrier, TaskWatch
from coordinator.ledger import Ledger, tasks
from coordinator.ledger.commands import ControlTaskCommand, TaskEndedCommand
from protocol.limits import TASK_CONTROL_KEPT_NS


def control(state, token, mode):
    return tasks.control_task(state, ControlTaskCommand(task=token, mode=mode)).get("code")


def end(state, token, number, incarnation=1):
    return tasks.end_task(state, TaskEndedCommand(task=token, epoch=number, incarnation=incarnation)).get("code")


def epoch(number, incarnation=1, topology=1):
    return SimpleNamespace(epoch=number, incarnation=incarnation, topology=topology)


def test_only_inactive_task_controls_are_evicted_or_expire(monkeypatch):
    monkeypatch.setattr(tasks, "TASK_CONTROLS_MAX", 2)
    state = Ledger("shop").state
    control(state, "a", "paused")
    control(state, "b", "cancelled")
    assert control(state, "c", "cancelled") == "full"
    end(state, "b", 5)
    assert control(state, "c", "cancelled") is None
    tasks.expire_tasks(state, TASK_CONTROL_KEPT_NS)
    assert list(state.tasks) == ["a", "c"]
    control(state, "a", "resumed")
    tasks.expire_tasks(state, TASK_CONTROL_KEPT_NS - 1)
    assert list(state.tasks) == ["a", "c"]
    tasks.expire_tasks(state, TASK_CONTROL_KEPT_NS)
    assert list(state.tasks) == ["c"]


def test_a_rollback_reopens_the_cancellations_that_it_undoes():
    ledger = Ledger("shop")
    for token, number in (("before", 4), ("after", 5)):
        control(ledger.state, token, "cancelled")
        end(ledger.state, token, number)
    ledger.load(ledger.dump())
    state = ledger.state
    state.base = 4
    state.incarnation = 2
    tasks.reopen_tasks(state)
    assert end(state, "after", 5, incarnation=1) == "incarnation-changed"
    assert {token: entry.ended_in for token, entry in state.tasks.items()} == {"before": 4, "after": 0}


def test_a_displaced_cancellation_returns_with_a_rollback_or_marks_the_epochs_before_it(monkeypatch):
    monkeypatch.setattr(tasks, "TASK_CONTROLS_MAX", 1)
    ledger = Ledger("shop")
    for token, number in (("forgotten", 4), ("displaced", 5), ("listed", 6)):
        control(ledger.state, token, "cancelled")
        end(ledger.state, token, number)
    ledger.load(ledger.dump())
    state = ledger.state
    assert state.cancellations_lost_before == 4
    state.base = 4
    tasks.reopen_tasks(state)
    assert {token: entry.ended_in for token, entry in state.tasks.items()} == {"displaced": 0, "listed": 0}


def test_an_epoch_decides_only_if_it_follows_a_complete_probe_of_the_same_processes():
    watch = TaskWatch("job")
    watch.probed(Barrier(1, 1, 3), complete=False, has_work=False)
    assert not watch.can_decide(epoch(4))
    assert not watch.wants_epoch(0)
    watch.probed(Barrier(1, 1, 4), complete=True, has_work=False)
    watch.probed(Barrier(1, 1, 5), complete=True, has_work=False)
    assert watch.can_decide(epoch(5))
    assert not any(map(watch.can_decide, (epoch(4), epoch(5, incarnation=2), epoch(5, topology=2))))


def test_epoch_requests_back_off_while_only_epochs_find_work():
    watch = TaskWatch("job")
    watch.probed(Barrier(1, 1, 0), complete=True, has_work=False)
    for number in range(1, 10):
        watch.found_work(epoch(number), now=100)
    assert not watch.wants_epoch(109)
    assert watch.wants_epoch(110)
    assert not watch.can_decide(epoch(9))
    assert watch.can_decide(epoch(10))
