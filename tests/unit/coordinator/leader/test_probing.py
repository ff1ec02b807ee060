"""Participants whose connection has closed.

A probe of their address shows whether they are gone or only disconnected.
"""

from __future__ import annotations

from coordinator.leader.events import Probed
from protocol.channels.resumption import Resumption
from protocol.limits import RECONNECT_NS, SUSPECT_NS, TOPOLOGY_SETTLE_NS
from tests.support.fakes.coordinator_world import LEASE_S, MANUAL, MS, RECOVERING, SECOND, World, replace_struct


def listening(*names, policy=RECOVERING, **attributes):
    world = World(policy=policy)
    world.elect(world.coordinators[0])
    for name in names:
        world.add(name, address=f"ws://{name}:7000", **attributes)
    world.run(until=world.ready)
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")
    return world


def lost(world, name):
    return lambda: world.ledger.state.participants[name].state == "lost"


def seconds_until_lost(world, name):
    before = world.now
    world.run(until=lost(world, name))
    return (world.now - before) / SECOND


def stays_when_its_cable_is_pulled(world):
    """For half a second: its process lives, whatever a probe finds."""
    b = world.participants["b"]
    b.disconnect("cable")
    world.later(500 * MS, b.connect)
    world.run(3)
    assert world.ledger.state.participants["b"].state == "member"


def test_process_that_is_gone_is_lost_at_once():
    world = listening("a", "b", "c")
    world.kill_participant("b")
    assert seconds_until_lost(world, "b") < 0.05
    cause = world.ledger.state.participants["b"].cause
    assert cause == "disconnected (reset by peer), and nothing listens at ws://b:7000 any more"
    world.revive("b", address="ws://b:7000")
    world.run(until=lambda: world.running(2))
    assert world.replicas_agree()


def test_reconnecting_participant_is_unaffected_by_repeated_probes():
    world = listening("a", "b")
    b = world.participants["b"]
    b.disconnect("cable")
    world.later(700 * MS, b.connect)
    world.run(5)
    assert world.ledger.state.incarnation == 1
    assert world.ledger.state.participants["b"].state == "member"
    assert set(b.probes) == {"listens"}
    assert 4 <= len(b.probes) <= 8  # one when it came, the others with growing pauses; none once it is back


def test_process_is_probed_again_if_its_connection_closes_first():
    world = listening("a", "b")
    b = world.participants["b"]
    b.disconnect("reset by peer")
    world.later(20 * MS, lambda: setattr(b, "dead", True))
    assert seconds_until_lost(world, "b") < 0.1
    assert b.probes[-2:] == ["listens", "refuses"]


def test_refused_probe_is_ignored_if_the_address_never_answered():
    world = listening("a", "b", firewalled=True)
    b = world.participants["b"]
    b.disconnect("cable")
    world.later(500 * MS, b.connect)
    world.run(3)
    assert world.ledger.state.incarnation == 1
    world.kill_participant("b")
    assert seconds_until_lost(world, "b") > LEASE_S - 0.5


def test_refused_probe_without_an_earlier_connection_is_ignored_even_for_a_suspect():
    """The first probe of its address ends only after its connection has closed."""
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a", address="ws://a:7000")
    b = world.add("b", address="ws://b:7000", firewalled=True)
    world.run(until=lambda: world.ledger.state.participants.get("b") is not None and b.session)
    probes = len(b.probes)
    b.disconnect("cable")
    world.leader.feed(Probed(session=b.session, address="ws://b:7000", found="refuses"))
    world.later(500 * MS, b.connect)
    world.run(3)
    assert len(b.probes) > probes
    assert world.ledger.state.participants["b"].state == "member"


def test_new_address_of_a_session_must_answer_its_own_probe():
    world = listening("a", "b")
    b = world.participants["b"]
    b.disconnect("cable")
    world.run(0.04)  # it has been asked once, and will be again
    b.address = "ws://b:7001"
    b.firewalled = True
    b.connect()
    world.run(1)
    assert world.ledger.state.participants["b"].address == "ws://b:7001"
    assert b.probes[-1] == "refuses"
    stays_when_its_cable_is_pulled(world)


def test_unanswered_probe_is_not_evidence_of_death():
    world = listening("a", "b")
    b = world.participants["b"]
    b.reachable = False
    world.kill_participant("b")
    assert seconds_until_lost(world, "b") > LEASE_S - 0.5
    assert "its lease is" in world.ledger.state.participants["b"].cause


def test_participant_without_an_address_is_not_probed():
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a", "b")
    world.run(until=world.ready)
    world.kill_participant("b")
    assert seconds_until_lost(world, "b") > LEASE_S - 0.5
    assert world.participants["b"].probes == []


def test_no_probe_is_sent_if_its_result_would_change_nothing():
    world = listening("a", "b", policy=MANUAL)
    world.kill_participant("b")
    assert seconds_until_lost(world, "b") > SUSPECT_NS / SECOND
    assert world.participants["b"].probes == []


def test_false_probe_refusal_costs_only_a_rollback():
    world = listening("a", "b")
    b = world.participants["b"]
    b.firewalled = True  # a firewall, from now on
    b.disconnect("cable")
    world.later(300 * MS, b.connect)
    assert seconds_until_lost(world, "b") < 0.1
    world.run(until=lambda: b.fenced)
    world.revive("b", address="ws://b:7000")
    world.run(until=lambda: world.running(2))
    assert world.ledger.state.rollback.state == "done"


def test_a_late_refusal_does_not_harm_a_reconnected_participant():
    world = listening("a", "b")
    b = world.participants["b"]
    world.leader.feed(Probed(session=b.session, address="ws://b:7000", found="refuses"))
    world.leader.feed(Probed(session=99, address="ws://b:7000", found="refuses"))
    b.disconnect("cable")
    world.leader.feed(Probed(session=b.session, address="ws://elsewhere:7000", found="refuses"))
    b.connect()
    world.run(3)
    assert world.ledger.state.incarnation == 1
    assert world.ledger.state.participants["b"].state == "member"


def test_participant_resuming_from_its_log_skips_the_topology_settle_delay():
    """Nobody else can be about to join the same topology, so it does not wait for further changes."""
    world = listening("a", "b", policy=replace_struct(RECOVERING, durability="turn"), durability="turn")
    session = world.participants["b"].session
    world.kill_participant("b")
    world.run(until=lost(world, "b"))
    before = world.now
    log = Resumption(session=session, line=session, incarnation=1, streams=())
    world.revive("b", address="ws://b:7000", durability="turn", resumes=log)
    world.run(until=world.ready)
    assert world.now - before < TOPOLOGY_SETTLE_NS
    assert world.ledger.state.incarnation == 1
    assert world.participants["b"].session > session


def test_new_leader_that_never_met_a_participant_waits_for_its_lease():
    world = listening("a", "b")
    asked = len(world.participants["b"].probes)
    world.participants["b"].dead = True
    world.kill(world.coordinators[0])
    world.elect(world.coordinators[1])
    assert seconds_until_lost(world, "b") > LEASE_S
    assert world.now > RECONNECT_NS
    assert set(world.participants["b"].probes[asked:]) == {"refuses"}


def test_new_leader_probes_a_participant_that_has_connected_to_it():
    world = listening("a", "b")
    world.kill(world.coordinators[0])
    world.elect(world.coordinators[1])
    world.run(until=world.ready)
    world.kill_participant("b")
    assert seconds_until_lost(world, "b") < 0.05


def test_reelected_leader_starts_without_probe_state():
    """It forgets which addresses took its connections in its earlier leadership."""
    world = listening("a", "b")
    b = world.participants["b"]
    world.elect(world.coordinators[1])
    world.run(until=world.ready)
    b.firewalled = True
    world.elect(world.coordinators[0])
    world.run(until=world.ready)
    world.run(0.1)
    stays_when_its_cable_is_pulled(world)


def test_sessions_that_have_ended_leave_nothing_behind():
    world = listening("a", "b")
    for incarnation in range(2, 5):
        world.kill_participant("b")
        world.run(until=lost(world, "b"))
        world.revive("b", address="ws://b:7000")
        world.run(until=lambda at=incarnation: world.running(at))
    sessions = {world.participants[name].session for name in ("a", "b")}
    assert set(world.leader.machine._members._prober._targets) == sessions


def test_disconnected_process_whose_port_is_open_gets_its_whole_lease():
    world = listening("a", "b")
    world.participants["b"].disconnect("cable")
    assert seconds_until_lost(world, "b") > LEASE_S - 0.5
