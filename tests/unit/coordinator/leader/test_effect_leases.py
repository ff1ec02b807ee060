"""The leader tells participants which rule their effect leases follow, and renews these leases."""

import pytest

from coordinator.leader.events import MessageArrived, Send
from coordinator.policy import PolicySettings
from protocol.control.messages import LeaseRenewed, Registered, RenewLease
from tests.support.fakes.coordinator_world import cluster


def policy(**settings):
    return PolicySettings(kind="manual", **settings)


def rules(participant):
    return [message.lease_rule for message in participant.received if isinstance(message, Registered | LeaseRenewed)]


def renewals(world, participant):
    """What the leader answers at once to a request."""
    asked = RenewLease(session=participant.session, asked_at=7)
    effects = participant.at.machine.step(MessageArrived(connection=participant.connection, message=asked), world.now)
    return [
        effect.message.asked_at
        for effect in effects
        if isinstance(effect, Send) and isinstance(effect.message, LeaseRenewed)
    ]


@pytest.mark.parametrize(
    ("settings", "rule"),
    [
        ({}, "strict"),
        ({"recovery": "manual"}, "strict"),
        ({"takeover_after_ns": 0}, "lenient"),
        ({"recovery": "off"}, "none"),
    ],
)
def test_the_lease_rule_is_sent_once_at_registration(settings, rule):
    world = cluster("a", "b", policy=policy(**settings))
    world.run(2)
    assert rules(world.participants["a"]) == [rule]


def test_members_are_notified_when_an_adopter_or_a_new_policy_changes_the_lease_rule():
    world = cluster("a", policy=policy(takeover_after_ns=0))
    taker = world.add("b", kinds=("worker",))
    world.run(1)
    world.set_policy(policy(recovery="off"))
    world.run(1)
    assert rules(world.participants["a"]) == ["lenient", "strict", "none"]
    assert rules(taker) == ["strict", "none"]


def test_a_session_that_has_ended_gets_no_renewal():
    world = cluster("a", "b", policy=policy())
    a = world.participants["a"]
    assert renewals(world, a) == [7]
    machine = a.at.machine
    connection = a.connection
    a.silent = True
    world.run(until=lambda: a.fenced)
    asked = MessageArrived(connection=connection, message=RenewLease(session=a.session, asked_at=8))
    assert not [
        effect
        for effect in machine.step(asked, world.now)
        if isinstance(getattr(effect, "message", None), LeaseRenewed)
    ]


def test_a_paused_leader_renews_no_lease_until_it_could_have_detected_a_successor():
    world = cluster("a", policy=policy())
    a = world.participants["a"]
    world.now += 20_000_000_000
    assert renewals(world, a) == []
    world.run(1)
    assert renewals(world, a) == []
    world.run(3)
    assert renewals(world, a) == [7]
