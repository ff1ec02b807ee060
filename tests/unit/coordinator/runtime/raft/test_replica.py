"""What may leave a replica before its journal is durable."""

from contextlib import closing

import pytest

from simulations.components.raft.world import Options, World, simulated_library


@pytest.fixture
def world():
    made = World(1, Options())
    with simulated_library(made), closing(made):
        made.open()
        while not made.settled():
            made.step(submit=False, faults=False)
        yield made


def sent_in_tick(member):
    """Target, message, and whether the journal was durable then."""
    sent = []
    member._post = lambda _, target, frame: sent.append((target, frame, not member.raft.journal.dirty))
    member.tick()
    assert sent
    assert not member.raft.journal.dirty
    return sent


def test_a_leader_sends_entries_before_its_sync_and_a_follower_answers_after_its_own(world):
    (leader,) = (member for member in world.members.values() if member.raft.leads)
    leader.submit(1)
    for target, frame, durable in sent_in_tick(leader):
        assert not durable
        world.members[target].receive(leader.name, frame)
    assert leader.acknowledged == []
    follower = world.members[target]
    assert follower.raft.journal.dirty
    assert all(durable for _, _, durable in sent_in_tick(follower))
