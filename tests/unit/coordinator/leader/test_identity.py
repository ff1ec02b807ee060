"""A new cluster has its identity and its policy before anybody is registered, even if the leader's proposals
get lost.
"""

from __future__ import annotations

import msgspec
import pytest

from protocol.control.messages import Registered
from tests.support.fakes.coordinator_world import RECOVERING, World
from tests.unit.coordinator.leader.leader_scenarios import forked

IDENTITY = "0f" * 16


def begun(**how) -> World:
    world = World(policy=RECOVERING, identity=IDENTITY, **how)
    world.elect(world.coordinators[0])
    return world


@pytest.mark.parametrize("fate", ["", "refuse", "lose", "silent", "twice"])
def test_registration_returns_the_cluster_identity(fate):
    world = begun()
    if fate:
        world.proposal_faults["identify"] = fate
    a = world.add("a")
    b = world.add("b")
    world.run(until=world.ready)
    assert world.ledger.state.identity == IDENTITY
    assert {participant.identity for participant in (a, b)} == {IDENTITY}
    assert world.replicas_agree()


@pytest.mark.parametrize("fate", ["refuse", "lose"])
def test_registration_returns_the_initial_policy(fate):
    policy = msgspec.structs.replace(RECOVERING, keep_history_ns=10**12)
    world = World(policy=policy, identity=IDENTITY)
    world.proposal_faults["configure"] = fate
    world.elect(world.coordinators[0])
    a = world.add("a")
    world.run(until=world.ready)
    assert [message.history for message in a.received if isinstance(message, Registered)] == [True]


def test_the_next_leader_assigns_the_identity_if_the_first_dies():
    world = begun()
    world.proposal_faults["identify"] = "lose"
    a = world.add("a")
    world.run(0.01)
    world.kill(world.leader)
    world.elect(world.coordinators[1])
    world.run(until=world.ready)
    assert a.identity == IDENTITY


def test_a_cluster_that_is_older_than_identities_continues_without_one():
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a")
    world.run(until=world.ready)
    world.identity = IDENTITY  # a new build, and a store that was recreated
    world.kill(world.leader)
    world.elect(world.coordinators[1])
    world.coordinators[1].machine._identity = IDENTITY
    b = world.add("b")
    world.run(until=world.ready)
    assert b.identity == world.ledger.state.identity == ""


def test_a_fork_has_an_identity_of_its_own():
    world = forked(identity=IDENTITY)
    world.add("a", "b")
    world.run(until=lambda: world.running(2))
    state = world.ledger.state
    assert state.identity == IDENTITY
    assert state.origin.cluster == "original"
