"""A participant that says nothing keeps its session for as long as its watchdog speaks for it."""

import pytest

from coordinator.leader.events import ParticipantBusy
from tests.support.fakes.coordinator_world import LEASE_S, RECOVERING, SECOND, World


@pytest.fixture
def world():
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a")
    world.add("b")
    world.run(until=world.ready)
    return world


def busy(world, name, seconds):
    for _ in range(2 * seconds):
        world.leader.feed(ParticipantBusy(session=world.participants[name].session))
        world.run(0.5)


def state(world, name):
    return world.ledger.state.participants[name].state


def test_a_busy_participant_is_lost_one_lease_after_its_watchdog_stops(world):
    world.participants["b"].silent = True
    busy(world, "b", 60)
    assert state(world, "b") == "member"
    world.run(LEASE_S + 0.5)
    busy(world, "b", 1)
    assert state(world, "b") == "lost"


def test_a_busy_participant_may_lose_its_connection(world):
    world.participants["b"].disconnect("a proxy found it idle")
    busy(world, "b", 60)
    world.participants["b"].connect()
    world.run(until=world.ready)
    assert state(world, "b") == "member"
    assert world.ledger.state.incarnation == 1


def test_newcomer_need_not_accept_its_topology_while_busy(world):
    world.add("c", accepts=False)
    world.run(1)
    busy(world, "c", 60)
    assert state(world, "c") == "member"
    world.run(11)
    assert state(world, "c") == "lost"


def test_rollback_waits_past_its_deadline_for_a_busy_participant(world, monkeypatch):
    monkeypatch.setattr("coordinator.leader.restoring.RESTORE_DEADLINE_NS", 10 * SECOND)
    world.participants["b"].restores = False
    world.kill_participant("a")
    world.revive("a")
    world.run(until=lambda: world.participants["b"].restore_commands)
    busy(world, "b", 30)
    assert world.ledger.state.incarnation == 2
    world.run(15)
    assert world.ledger.state.incarnation == 3
