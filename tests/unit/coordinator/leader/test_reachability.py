"""Whom a standalone leader asks about a newcomer, and which drained members it gives up."""

import pytest

from coordinator.leader.context import LeaderContext
from coordinator.leader.events import CheckMark, MarkChecked
from coordinator.leader.reachability import Reachability
from coordinator.ledger.records import LOST
from protocol.control.alerts import UNREACHABLE_PEER, Alert, Alerts
from protocol.control.messages import PeerReached, Register
from protocol.limits import HEARTBEAT_NS, REACH_NS
from tests.support.fakes.coordinator_world import cluster, replace_struct


class Cluster:
    """The members `b`, `d` and `f`."""

    def __init__(self, lost=""):
        world = cluster("b", "d", "f")
        if lost:
            world.ledger.state.participants[lost].state = LOST
            world.ledger.load(world.ledger.dump())
        self.context = LeaderContext(world.ledger, client="c1.1", lease_ns=4 * HEARTBEAT_NS)
        world.ledger.state.policy = replace_struct(world.ledger.policy, recovery="auto")
        self.records = world.ledger.state.participants
        self.reachability = Reachability(self.context)
        for name, record in self.records.items():
            record.address = f"ws://{name}:1"
            self.context.leases.attach(name, record.session, record.session, 0)

    def verdict(self, name, now=0, **fields):
        fields = {"address": f"ws://{name}:1", **fields}
        message = Register(cluster="shop", participant=name, boot_id=name, dials=True, **fields)
        return self.reachability.refusal_reason(message, (), now)

    def asked(self):
        sessions = {effect.connection for effect in self.context.take_effects()}
        return {name for name, record in self.records.items() if record.session in sessions}

    def answer(self, member, peer, problem="", address=""):
        lease = self.context.leases.lease(self.records[member].session)
        answer = PeerReached(session=lease.session, peer=peer, address=address or f"ws://{peer}:1", problem=problem)
        self.reachability.answered(lease, answer)

    def evicted(self, silent):
        evicted = set()
        for now in range(HEARTBEAT_NS, 20 * HEARTBEAT_NS, HEARTBEAT_NS):
            for name, peers in silent.items():
                alerts = Alerts().plus(Alert(kind=UNREACHABLE_PEER, peer=peer) for peer in peers)
                self.reachability.reported(self.records[name].session, alerts, now)
            evicted.update(lease.participant for lease, _ in self.reachability.check(now))
        return evicted


@pytest.mark.parametrize(
    ("name", "fields", "asked"),
    [("a", {}, set()), ("e", {}, {"b", "d"}), ("e", {"session": 9}, set())],
)
def test_only_the_members_that_would_dial_a_newcomer_are_asked(name, fields, asked):
    world = Cluster()
    assert world.verdict(name, **fields) == (None if asked else "")
    assert world.asked() == asked


def test_one_member_that_reaches_it_is_enough():
    world = Cluster()
    world.verdict("e")
    world.answer("b", "e", "no answer")
    assert world.verdict("e") is None
    world.answer("d", "e")
    assert world.verdict("e") == ""


def test_silence_is_no_proof_and_only_a_repeated_refusal_is_an_alert():
    world = Cluster()
    for alerts in ([], ["e"]):
        assert world.verdict("e") is None
        assert "no member has answered" in world.verdict("e", now=2 * REACH_NS)
        assert list(world.reachability.alerts()) == alerts


def test_the_address_of_a_member_is_refused():
    assert "that is the address of f" in Cluster().verdict("e", address="ws://f:1")


@pytest.mark.parametrize(
    ("silent", "evicted"),
    [
        ({"b": "df", "d": "b", "f": "b"}, {"b"}),
        ({"b": "f", "d": "f", "f": "bd"}, set()),  # the fault is at f, which is not drained
        ({"b": "df", "d": "bf", "f": "bd"}, set()),  # the broker is down
        ({"b": "df"}, set()),  # the others are blocked
    ],
)
def test_a_drained_member_is_evicted_only_if_it_alone_has_lost_its_peers(silent, evicted):
    world = Cluster()
    world.records["b"].cordoned = True
    assert world.evicted(silent) == evicted


BEHIND_BROKER = {"address": "mqtt:", "echoes": True}


def behind_broker(echoing="bdf", lost=""):
    """A cluster that uses MQTT. Members that are not in `echoing` have no broker."""
    world = Cluster(lost)
    for name, record in world.records.items():
        record.address = "mqtt:"
        message = Register(cluster="shop", participant=name, boot_id=name, address="mqtt:", echoes=name in echoing)
        world.reachability.attached(record.session, message)
    return world


@pytest.mark.parametrize("address", ["mqtt:", "mqtt:#key", "memory:a"])
def test_another_transport_is_refused(address):
    assert "a has another transport" in Cluster().verdict("a", address=address)


def test_participants_without_a_channel_may_have_different_transports():
    world = Cluster()
    for record in world.records.values():
        record.targets = ()
    assert world.verdict("a", targets=(), **BEHIND_BROKER) == ""


def test_participants_without_agents_keep_no_worker_out():
    world = Cluster()
    for record in world.records.values():
        record.agents = record.declared = ()
    assert world.verdict("a", **BEHIND_BROKER) == ""


@pytest.mark.parametrize(("echoing", "verdict"), [("bdf", None), ("d", None), ("", "")])
def test_members_without_a_broker_are_not_asked_for_an_echo(echoing, verdict):
    world = behind_broker(echoing)
    assert world.verdict("a", **BEHIND_BROKER) == verdict
    assert world.asked() == set(echoing)


def test_a_lost_member_is_refused_for_a_missing_echo_but_not_for_silent_members():
    world = behind_broker(lost="f")
    assert world.verdict("f", **BEHIND_BROKER) is None
    world.answer("b", "f", "no answer", address="mqtt:")
    assert "another broker" in world.verdict("f", now=2 * REACH_NS, **BEHIND_BROKER)

    assert world.verdict("f", **BEHIND_BROKER) is None
    assert world.verdict("f", now=2 * REACH_NS, **BEHIND_BROKER) == ""


def test_the_store_is_checked_again_after_a_refusal():
    world = Cluster()
    assert world.verdict("a", marks_store=True) is None
    world.reachability.mark_checked(MarkChecked(boot_id="a", missing_in="s3://epochs"))
    assert "does not appear in s3://epochs" in world.verdict("a", marks_store=True)

    assert world.verdict("a", marks_store=True) is None
    world.reachability.mark_checked(MarkChecked(boot_id="a", missing_in=""))
    assert world.verdict("a", marks_store=True) == ""
    assert list(world.context.take_effects()) == [CheckMark(boot_id="a")] * 2
