"""Who may begin an election, with real replicas in the simulated world."""

from contextlib import closing

import pytest

from coordinator.runtime.raft import pinned
from coordinator.runtime.raft.messages import encode_frame
from simulations.components.raft.world import ROUND_SECONDS, Options, World, simulated_library


@pytest.fixture
def world():
    made = World(1, Options())
    with simulated_library(made), closing(made):
        made.open()
        while not made.settled():
            made.round()
        yield made


def roles(world):
    """The leader, then the followers."""
    return sorted(world.members.values(), key=lambda member: not member.raft.leads)


def run(world, seconds):
    for _ in range(round(seconds / ROUND_SECONDS)):
        world.round()


def terms(world):
    return {member.raft.raftCurrentTerm for member in world.members.values()}


def test_an_isolated_follower_reports_no_leader_and_starts_no_term(world):
    leader, deaf, other = roles(world)
    before = terms(world)
    world.stalled = {(leader.name, deaf.name), (other.name, deaf.name)}
    run(world, 3)
    assert deaf.raft._getLeader() is None
    world.stalled.clear()
    run(world, 1)
    assert terms(world) == before
    assert deaf.raft._getLeader().id == leader.name


def test_a_leader_that_is_gone_is_replaced_in_one_term_within_the_election_timeout(world):
    leader, _, _ = roles(world)
    (term,) = terms(world)
    world.crash(leader.name, power=False)
    run(world, 0.9)
    assert roles(world)[0].raft.leads
    assert terms(world) == {term + 1}


def test_a_leader_that_receives_nothing_is_replaced_and_does_not_disrupt_its_successor(world):
    leader, first, second = roles(world)
    (term,) = terms(world)
    world.stalled = {(first.name, leader.name), (second.name, leader.name)}
    run(world, 4)
    assert roles(world)[0] is not leader
    assert roles(world)[0].raft.leads is True
    assert max(terms(world)) == term + 1


def test_a_follower_that_was_partitioned_in_a_later_term_comes_back_in(world):
    _, ahead, _ = roles(world)
    pinned.enter_term(ahead.raft, ahead.raft.raftCurrentTerm + 3)
    run(world, 3)
    roles(world)[0].submit(7)
    run(world, 0.5)
    assert [member.applied for member in world.members.values()] == [[7]] * 3


def test_grant_from_an_earlier_pre_vote_round_is_ignored(world):
    leader, deaf, other = roles(world)
    (term,) = terms(world)
    world.stalled = {(leader.name, deaf.name), (other.name, deaf.name)}
    run(world, 3)
    newest = deaf.raft._pre_vote._round
    for answered, term_then in ((newest - 1, term), (newest, term + 1)):
        deaf.receive(other.name, encode_frame({"type": "pre_vote_yes", "term": term, "round": answered}))
        deaf.tick()
        assert deaf.raft.raftCurrentTerm == term_then


def test_lagging_follower_is_denied_a_pre_vote(world):
    leader, behind, other = roles(world)
    (term,) = terms(world)
    world.stalled = {(leader.name, behind.name)}
    leader.submit(1)
    run(world, 0.2)
    world.crash(leader.name, power=False)
    pinned.hold_election(other.raft, 60)
    run(world, 3)
    assert terms(world) == {term}
