"""Whom the leader asks to continue from a lost host's log, and how long a rollback waits for that."""

import pytest
from msgspec.structs import replace

from protocol.control.messages import StandIn, StandInFailed
from tests.support.fakes.coordinator_world import RECOVERING, World, cluster


@pytest.fixture
def world():
    """`a` is lost. `b` and `c` can take its agent; `able` has no log in the database, and `alien` lacks the code."""
    world = cluster("other", policy=RECOVERING)
    for name in ("a", "b", "c"):
        world.add(name, shared_log=True, kinds=("worker",))
    world.add("able", kinds=("worker",))
    world.add("alien", shared_log=True)
    world.run(until=lambda: len(world.ledger.state.topology.members) == 6 and world.ready())
    world.trigger()
    world.run(1)
    world.kill_participant("a")
    world.run(until=lambda: not world.ledger.state.participants["a"].live)
    return world


def orders(world):
    found = {
        name: sum(isinstance(message, StandIn) for message in host.received)
        for name, host in world.participants.items()
    }
    return {name: count for name, count in found.items() if count}


def fail(world, name, *, final, lost=None, unfit=False):
    host = world.participants[name]
    lost = lost or world.participants["a"].session
    host.send(StandInFailed(session=host.session, participant="a", lost=lost, cause="no", final=final, unfit=unfit))
    world.run(0.2)


def test_one_host_with_the_code_is_asked_after_takeover_after_and_nothing_rolls_back_meanwhile(world):
    world.run(4)
    assert orders(world) == {}
    world.run(60)
    assert orders(world) == {"b": 1}
    assert world.ledger.state.incarnation == 1


def test_a_transient_failure_is_retried_and_a_rollback_follows_when_all_hosts_refuse(world):
    world.run(6)
    fail(world, "b", final=False)
    fail(world, "c", final=True)
    assert orders(world) == {"b": 1, "c": 1, "alien": 1}, "a host without the code is asked last"
    fail(world, "alien", final=True)
    world.run(2)
    assert orders(world) == {"b": 2, "c": 1, "alien": 1}
    assert world.ledger.state.incarnation == 1
    fail(world, "b", final=True)
    world.run(5)
    assert orders(world) == {"b": 2, "c": 1, "alien": 1}
    assert world.ledger.state.incarnation == 2


def test_only_the_asked_host_can_refuse_and_only_for_the_lost_session(world):
    world.run(6)
    fail(world, "c", final=True)
    fail(world, "b", final=True, lost=world.participants["c"].session)
    assert orders(world) == {"b": 1}
    fail(world, "b", final=True)
    assert orders(world) == {"b": 1, "c": 1}


def test_the_recovery_command_survives_losing_a_connection_and_its_host(world):
    world.run(6)
    host = world.participants["b"]
    host.on_closed(host.connection)
    world.run(1)
    assert orders(world) == {"b": 2}
    world.kill_participant("b")
    world.run(until=lambda: "c" in orders(world))
    assert world.ledger.state.incarnation == 1


def test_a_log_that_needs_code_is_not_given_up_and_its_input_is_fetched_after_a_restore():
    world = World(policy=replace(RECOVERING, durability="turn"))
    world.elect(world.coordinators[0])
    for name in ("a", "b"):
        world.add(name, shared_log=True, kinds=("worker",), durability="turn")
    world.run(until=lambda: len(world.ledger.state.topology.members) == 2 and world.ready())
    world.kill_participant("a")
    world.run(until=lambda: orders(world))
    fail(world, "b", final=True, unfit=True)
    world.run(60)
    assert orders(world) == {"b": 1}
    assert world.ledger.state.incarnation == 1
    world.restore(None)
    world.run(10)
    assert orders(world) == {"b": 2}
    assert world.ledger.state.incarnation == 2
