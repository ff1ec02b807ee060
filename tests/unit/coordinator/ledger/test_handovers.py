"""The ledger suspends and resumes agents (I40)."""

import pytest

from coordinator.ledger import Ledger, MarkLostCommand
from coordinator.ledger.commands import ResumeCommand, SuspendCommand
from tests.unit.coordinator.ledger.ledger_rig import cluster


def last_epoch_sealed(**report):
    log = cluster("a", "b", recovery="auto", max_concurrent=2)
    assert log.do(SuspendCommand, session=1, incarnation=1)["ok"]
    assert log.start()["code"] == "topology-stale", "the others must stop sending first"
    log.topology()
    log.start()
    assert log.start()["code"] == "epoch-open"
    log.report(1, "a", **report)
    log.report(1, "b")
    log.seal(1)
    return log


def back():
    log = last_epoch_sealed()
    log.commit(1)
    log.register("a", boot="boot-2")
    log.topology()
    return log


def resume(log, **fields):
    return log.do(
        ResumeCommand, **{"session": 3, "incarnation": 1, "ticket": "1.1", "part": 1, "suspended": 1, **fields}
    )


def test_the_commit_releases_the_member_and_a_ledger_snapshot_keeps_its_agents():
    log = last_epoch_sealed()
    assert log.commit(1)["left"] == [1]
    replica = Ledger("shop")
    replica.load(log.ledger.dump())
    for ledger in (log.ledger, replica):
        assert ledger.state.suspended_agents() == ("w/a",)
        assert [member.id for member in ledger.state.topology.members] == ["b"]
        assert not ledger.participants.topology_is_stale


def test_a_member_stays_for_another_epoch_if_messages_were_on_their_way_to_it():
    log = last_epoch_sealed(in_flight=1)
    assert log.commit(1)["left"] == []
    assert log.ledger.state.topology.leaving == "a leaves"


def test_a_member_that_dies_before_the_commit_is_lost():
    log = last_epoch_sealed()
    log.do(MarkLostCommand, session=1, cause="killed")
    assert log.commit(1)["left"] == []
    assert log.ledger.state.suspended == ()
    assert [member.id for member in log.ledger.participants.lost_members()] == ["a"]


def test_declaring_suspended_agents_does_not_restart_them():
    log = back()
    assert log.ledger.participants.host_of("w/a") is None
    assert resume(log)["ok"]
    member = log.ledger.state.topology.members[0]
    assert member.agents == ("w/a",)
    assert member.resumed == "1.1"
    assert member.fresh == 0
    assert log.ledger.state.suspended == ()
    assert resume(log)["code"] == "membership-changed"


@pytest.mark.parametrize("wrong", [{"incarnation": 2}, {"suspended": 2}, {"part": 2}, {"session": 1}])
def test_an_outdated_resume_changes_nothing(wrong):
    log = back()
    assert not resume(log, **wrong)["ok"]
    assert log.ledger.state.suspended_agents() == ("w/a",)


def test_no_agent_is_resumed_within_an_epoch():
    log = back()
    log.start()
    assert resume(log)["code"] == "epoch-open"
