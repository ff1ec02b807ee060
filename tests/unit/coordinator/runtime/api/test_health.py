"""Replaced hosts and elections in the verdict."""

import pytest

from coordinator.ledger import ForgetCommand, MarkLostCommand
from coordinator.ledger.commands import DismissCommand, RegisterCommand
from coordinator.runtime.api import health, views
from coordinator.runtime.api.health import elections
from tests.unit.coordinator.ledger.rollback_rig import fence, recovering, restored, roll_back


def check_of(log, name):
    status = views.status(log.ledger, None, coordinators=[], leader=None, version="", sealed_for=lambda _: 0)
    status["participants"]["up"] = status["participants"]["count"]
    return next((check for check in health.cluster_checks(status) if check["name"] == name), None)


def replaced(cause, **fields):
    log = recovering("a", "b")
    log.ledger.state.participants["a"].address = "ws://10.0.0.1:7600"
    log.do(MarkLostCommand, session=1, cause=cause, **fields)
    assert check_of(log, "replaced") is None, "it is still waited for"
    assert roll_back(log)["ok"]
    fence(log)
    assert restored(log, "b")["state"] == "done"
    return log


def test_a_replaced_host_may_still_run_by_its_code_whatever_the_sentence():
    assert "may still run" in check_of(replaced("it says nothing", loss="silent"), "replaced")["detail"]


@pytest.mark.parametrize("end", ["comes back", "is forgotten"])
def test_replaced_silent_host_is_a_problem_until_it_returns_or_is_forgotten(end):
    log = replaced("silent for 3.0 s; its lease is 3.0 s")
    found = check_of(log, "replaced")
    assert not found["ok"]
    assert "without a at ws://10.0.0.1:7600 (lost at " in found["detail"]
    assert "`cleancut participants forget a`" in found["hint"]
    done = log.register("a", boot="boot-2") if end == "comes back" else log.do(ForgetCommand, participant="a")
    assert done["ok"]
    assert check_of(log, "replaced") is None


@pytest.mark.parametrize("shared_log", [False, True])
def test_exited_and_replaced_process_is_a_problem_only_if_nobody_else_can_read_its_input(shared_log):
    log = replaced("disconnected (closed), and nothing listens at ws://10.0.0.1:7600 any more")
    log.ledger.state.participants["a"].shared_log = shared_log
    found = check_of(log, "replaced")
    assert found["ok"] == shared_log
    assert "without a at ws://10.0.0.1:7600" in found["detail"]
    assert ("Input that a had acknowledged" in found["detail"]) != shared_log


@pytest.mark.parametrize("has_log", [False, True])
def test_crashed_participant_without_agents_is_a_problem_only_if_it_has_an_input_log(has_log):
    log = recovering("a")
    flags = {"relays_input": True} if has_log else {}
    session = log.do(RegisterCommand, participant="till", boot_id="boot-till", **flags)["session"]
    assert check_of(log, "replaced") is None
    assert log.do(DismissCommand, session=session, cause="disconnected")["dismissed"]
    if has_log:
        found = check_of(log, "replaced")
        assert not found["ok"]
        assert "Input that till had acknowledged" in found["detail"]
        assert log.do(ForgetCommand, participant="till")["ok"]
    assert check_of(log, "replaced") is None


@pytest.mark.parametrize(
    ("seconds_ago", "told", "frequent"),
    [
        ([1, 2, 700, 800], False, False),
        ([1, 2, 3, 4], True, False),
        ([1, 2, 3, 4, 59], True, True),
        (range(30, 600, 60), True, True),
        (range(70, 600, 10), True, False),
        ([-3_600] * 9, False, False),
    ],
)
def test_elections_are_reported_and_frequent_ones_are_a_problem(seconds_ago, told, frequent):
    events = [
        {"kind": kind, "at_ms": -1000 * ago} for ago in seconds_ago for kind in ("leader-elected", "epoch-started")
    ]
    found = elections(events, 0)
    assert bool(found["summary"]) == told
    assert found["frequent"] == frequent
