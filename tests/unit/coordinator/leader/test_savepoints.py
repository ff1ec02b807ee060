"""The leader's machine and savepoints: what it refuses, and that a name is given once even if proposals get lost."""

from __future__ import annotations

import pytest

from coordinator.leader.events import LostLeadership, PinRequested, RestoreRequested, UnpinRequested
from coordinator.leader.leader import Leader
from coordinator.ledger import Ledger
from protocol.control.messages import EpochCommitted
from protocol.ids import Instant
from tests.support.fakes.coordinator_world import RECOVERING, World, cluster


def committed(**how) -> World:
    world = cluster("a", "b", **how)
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")
    return world


def pin(world: World, epoch: int, name: str) -> str:
    return world.ask(PinRequested(request="", epoch=epoch, name=name))


def unpin(world: World, name: str) -> str:
    return world.ask(UnpinRequested(request="", name=name))


def test_a_follower_creates_no_savepoint():
    machine = Leader(Ledger("shop"), coordinator="c1", client="c1.1")
    for event in (PinRequested(request="r", epoch=1, name="x"), UnpinRequested(request="r", name="x")):
        (answer,) = machine.step(event, Instant(5))
        assert answer.result["code"] == "not-leader"


def test_concurrent_requests_are_serialized_per_name():
    world = committed()
    first = pin(world, 1, "x")
    again = pin(world, 1, "x")
    other = pin(world, 1, "y")
    gone = unpin(world, "x")
    world.run(0.1)
    assert world.answers[first]["outcome"] == "pinned"
    assert world.answers[again]["code"] == world.answers[gone]["code"] == "busy"
    assert world.answers[other]["outcome"] == "pinned"
    assert world.ledger.savepoints.names_of(1) == ("x", "y")


@pytest.mark.parametrize("fate", ["refuse", "lose", "silent", "twice"])
def test_pin_and_unpin_apply_once_despite_proposal_faults(fate):
    world = committed()
    world.proposal_faults["pin"] = fate
    request = pin(world, 1, "x")
    world.run(until=lambda: request in world.answers)
    assert world.answers[request]["outcome"] == "pinned"
    world.proposal_faults["unpin"] = fate
    request = unpin(world, "x")
    world.run(until=lambda: request in world.answers)
    assert world.answers[request]["epoch"] == 1
    world.run(0.5)
    assert world.ledger.state.savepoints == {}
    assert world.replicas_agree()


def test_a_ledger_refusal_is_returned_to_the_caller():
    world = committed()
    request = pin(world, 7, "x")
    world.run(0.1)
    assert world.answers[request]["code"] == "unknown"
    request = unpin(world, "x")
    world.run(0.1)
    assert world.answers[request]["code"] == "unknown"


def test_request_in_flight_when_leadership_is_lost_gets_an_unknown_outcome_and_can_be_retried():
    world = committed()
    world.proposal_faults["pin"] = "lose"
    request = pin(world, 1, "x")
    world.run(0.01)
    world.leader.feed(LostLeadership(leader=""))
    assert world.answers[request]["code"] == "unknown-outcome"
    world.elect(world.coordinators[1])
    world.run(1)
    request = pin(world, 1, "x")
    world.run(0.1)
    assert world.answers[request]["outcome"] in {"pinned", "already"}


def test_each_commit_notifies_participants_of_the_retained_epochs():
    """So that they keep what a way back to one of them needs."""
    world = committed()
    pin(world, 1, "x")
    pin(world, 1, "y")
    world.run(0.1)
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "committed")
    world.run(0.1)
    unpin(world, "x")
    unpin(world, "y")
    pin(world, 2, "z")
    world.run(0.1)
    world.trigger()
    world.run(until=lambda: world.state_of(3) == "committed")
    world.run(0.1)
    for participant in world.participants.values():
        heard = [message for message in participant.received if isinstance(message, EpochCommitted)]
        assert [(record.epoch, record.kept) for record in heard] == [(1, ()), (2, (1,)), (3, (2,))]


def test_savepoints_survive_leader_crashes_restarts_and_rollbacks():
    world = committed(policy=RECOVERING)
    pin(world, 1, "x")
    world.run(0.1)
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "committed")
    first = world.leader
    world.kill(first)
    world.elect(world.coordinators[1])
    world.restart(first)
    world.run(until=world.ready)
    request = world.ask(RestoreRequested(request="", epoch=1, reason="an operator"))
    world.run(until=lambda: request in world.answers and world.running(2))
    assert world.answers[request]["epoch"] == 1
    assert [coordinator.ledger.savepoints.names_of(1) for coordinator in world.coordinators] == [("x",)] * 3
    assert world.replicas_agree()
