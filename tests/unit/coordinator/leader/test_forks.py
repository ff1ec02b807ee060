"""A leader of a fork: it founds the cluster, takes it to the epoch that it begins from, and lets nobody charge."""

from __future__ import annotations

from tests.support.fakes.coordinator_world import RECOVERING, cluster, replace_struct
from tests.unit.coordinator.leader.leader_scenarios import fork_of, forked


def test_fork_begins_with_its_epoch_as_soon_as_all_agents_have_a_host():
    world = forked()
    a = world.add("a")
    world.run(3)
    assert world.ledger.state.origin.cluster == "original"
    assert a.running_incarnation == 0, "nothing runs before the epoch is there"
    assert not a.topologies
    world.add("b")
    world.run(until=lambda: world.running(2))
    assert world.ledger.state.rollback.epoch == 1
    assert world.ledger.state.incarnation == 2
    assert "fork of epoch 1 of original" in world.ledger.state.rollback.cause
    world.run(until=world.ready)
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "committed")
    assert world.replicas_agree()


def test_fork_begins_whatever_the_policy_says_of_recovery():
    for recovery in ("manual", "off"):
        world = forked(replace_struct(RECOVERING, recovery=recovery))
        world.add("a", "b")
        world.run(until=lambda world=world: world.running(2))


def test_fork_outlives_its_first_leader():
    world = forked()
    world.add("a")
    world.run(2)
    world.kill(world.leader)
    world.elect(world.coordinators[1])
    world.add("b")
    world.run(until=lambda: world.running(2))
    assert world.ledger.state.origin.epoch == 1
    assert world.replicas_agree()


def test_fork_rejects_a_participant_whose_store_is_not_a_fork():
    world = forked()
    stray = world.add("a")
    world.run(1)
    assert stray.session
    other = world.add("b")
    other.dry_run = False
    other.disconnect("again")
    world.run(2)
    assert "dry-run" in other.refused


def test_fork_rejects_another_clusters_data():
    original = cluster("a", "b", policy=RECOVERING)
    original.trigger()
    original.run(until=lambda: original.state_of(1) == "committed")
    original.fork = fork_of(original)
    old = original.leader
    original.kill(old)
    other = original.coordinators[1]
    other.start()
    original.elect(other)
    original.run(3)
    assert original.ledger.state.origin is None
    assert any("empty folders" in refusal_message for refusal_message in original.participants["a"].refusal_messages)
