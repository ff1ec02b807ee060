"""A leader rolls the cluster back: why, which hosts get which agents, fences and restore orders, with failures at each
step.
"""

from __future__ import annotations

import json
from itertools import count

import pytest

from coordinator.leader.events import EpochTriggered
from coordinator.policy import PolicySettings
from protocol.channels.resumption import Resumption
from protocol.control.messages import Leave, PackDamage, Registered, Restored, StreamBroken
from protocol.limits import RESTORE_DEADLINE_NS
from protocol.restore.ancestry import Ancestry, RecentRollback
from tests.support.fakes.coordinator_world import LEASE_S, MS, RECOVERING, SECOND, World, cluster, replace_struct
from tests.unit.coordinator.leader.leader_scenarios import commit, recovered

FALLING_BACK = replace_struct(RECOVERING, fallback="newest-good")


def with_epoch(*names, policy=RECOVERING, **attributes):
    world = cluster(*names, policy=policy, **attributes)
    commit(world, 1)
    return world


def test_returning_participant_rolls_the_cluster_back_to_the_newest_epoch():
    world = with_epoch("a", "b", "c")
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 2))
    record = world.ledger.state.rollback
    assert record.state == "done"
    assert record.epoch == 1
    assert record.incarnation == 2
    assert "b lost: its connection closed" in record.cause
    assert [order.epoch for order in world.participants["a"].restore_commands] == [1]
    world.run(until=world.ready)
    commit(world, 2)
    assert world.epoch(2).incarnation == 2
    assert world.replicas_agree()


def test_closed_connection_alone_does_not_shorten_the_lease():
    world = with_epoch("a", "b")
    before = world.now
    world.kill_participant("b")
    world.run(until=lambda: world.ledger.state.participants["b"].state == "lost")
    assert (world.now - before) / SECOND > LEASE_S - 0.5


def test_silent_participant_is_lost_when_its_lease_is_over():
    world = with_epoch("a", "b")
    world.participants["b"].silent = True
    world.run(2)
    assert world.ledger.state.participants["b"].state == "member"
    world.run(until=lambda: world.ledger.state.participants["b"].state == "lost")


def test_immediate_reconnect_causes_no_rollback():
    world = with_epoch("a", "b")
    world.participants["b"].disconnect("cable")
    world.later(100 * MS, world.participants["b"].connect)
    world.run(3)
    assert world.ledger.state.incarnation == 1


def test_without_an_epoch_everybody_rolls_back_to_the_start():
    world = cluster("a", "b", policy=RECOVERING)
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 2))
    assert world.participants["b"].restore_commands[0].epoch == 0


def test_others_continue_until_the_lost_one_is_back():
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.run(4)
    assert world.ledger.state.incarnation == 1
    assert world.participants["a"].running_incarnation == 1
    assert world.leader.machine.live(world.now).recovery()[0] == "waiting"
    assert "worker/b" in world.leader.machine.live(world.now).recovery()[1]
    world.revive("b")
    world.run(until=recovered(world, 2))


def test_agents_of_a_host_that_stays_down_move_to_eligible_hosts():
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a", "b", kinds=("worker",))
    world.add("c")
    world.run(until=world.ready)
    commit(world, 1)
    world.kill_participant("c")
    world.run(until=recovered(world, 2), limit=20)
    assert world.participants["a"].placed == ("worker/a", "worker/c")
    assert world.participants["b"].placed == ("worker/b",)
    # The one that was given up comes back as a spare: its agent stays where it is.
    world.revive("c")
    world.run(until=lambda: world.participants["c"].running_incarnation == 2)
    assert world.participants["c"].placed == ()


def test_agents_without_an_eligible_host_block_the_rollback_and_are_listed():
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.run(10)
    assert world.ledger.state.incarnation == 1
    request = world.restore(None)
    world.run(1)
    assert world.answers[request]["code"] == "not-placed"
    assert "worker/b" in world.answers[request]["sentence"]


def test_cluster_comes_back_on_other_hosts_that_declare_its_agents():
    world = with_epoch("a", "b", "c")
    for name in "abc":
        world.kill_participant(name)
    world.add("x", agents=("worker/a", "worker/b"))
    world.run(until=lambda: world.ledger.state.participants["c"].state == "lost")
    assert world.ledger.state.incarnation == 1
    world.participants["x"].refused.clear()
    world.run(5)
    if world.participants["x"].fenced:  # it came while its agents had a host, and was refused
        world.revive("x")
    world.add("y", agents=("worker/c",))
    world.run(until=recovered(world, 2))
    members = world.ledger.state.topology.members
    assert {member.id: member.agents for member in members} == {"x": ("worker/a", "worker/b"), "y": ("worker/c",)}


def test_whole_cluster_that_comes_back_piece_by_piece_is_rolled_back_once():
    world = with_epoch("a", "b", "c")
    for name in "abc":
        world.kill_participant(name)
    for index, name in enumerate("abc"):
        world.later(index * SECOND, lambda name=name: world.revive(name))
    world.run(until=recovered(world, 2))
    assert world.ledger.state.incarnation == 2


def test_false_suspicion_costs_a_rollback_and_nothing_else():
    world = with_epoch("a", "b")
    zombie = world.participants["b"]
    zombie.silent = True
    world.run(until=lambda: world.ledger.state.participants["b"].state == "lost")
    world.run(1)
    assert zombie.fenced
    world.revive("b")
    world.run(until=recovered(world, 2))
    # What the zombie still says is for a session that has ended.
    zombie.silent = False
    zombie.send(Restored(session=zombie.session, incarnation=2, state="b3:" + "0" * 64))
    world.run(1)
    assert world.ledger.state.rollback.members["b"].session == world.participants["b"].session


def test_second_failure_during_a_restore():
    world = with_epoch("a", "b", "c")
    world.participants["a"].restores = False
    world.kill_participant("b")
    world.revive("b")
    world.run(until=lambda: world.ledger.state.incarnation == 2)
    world.run(0.5)
    assert world.ledger.state.rollback.state == "restoring"
    world.kill_participant("c")
    world.participants["a"].restores = True
    world.revive("c")
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollbacks[2].state == "superseded"


@pytest.mark.parametrize("when", ["proposed", "applied", "fenced", "half restored", "restored"])
def test_leader_that_dies_during_a_restore(when):
    """The leader is killed at each stage of a rollback.

    Its successor must finish that rollback without starting a second one.
    """
    world = with_epoch("a", "b", "c")
    old = world.leader
    new = world.coordinators[1]
    if when == "half restored":
        world.participants["c"].restores = False
    world.kill_participant("b")
    world.revive("b")

    def reached():
        record = world.ledger.state.rollback
        match when:
            case "proposed":
                return ("proposed", "rollback") in world.trace
            case "applied":
                return record is not None
            case "fenced":
                return record is not None and record.state == "restoring"
            case "half restored":
                return record is not None and record.restored_count == 2
            case _:
                return record is not None and record.state == "done"

    world.run(until=reached)
    world.kill(old)
    world.participants["c"].restores = True
    world.run(0.05)
    world.elect(new)
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    commit(world, 2)
    assert world.ledger.state.incarnation == 2
    assert world.replicas_agree()


def test_repeated_command_after_a_change_of_leader_is_acknowledged_again():
    world = with_epoch("a", "b")
    lost = []
    a = world.participants["a"]
    say = a.send
    a.send = lambda message: lost.append(message) if isinstance(message, Restored) else say(message)
    world.kill_participant("b")
    world.revive("b")
    world.run(until=lambda: lost)
    a.send = say
    world.kill(world.leader)
    world.elect(world.coordinators[2])
    world.run(until=recovered(world, 2))
    assert len(a.restore_commands) >= 2


def test_failed_fence_is_retried_before_any_restore_command_is_sent():
    world = with_epoch("a", "b")
    world.fence_fails = "EIO"
    world.kill_participant("b")
    world.revive("b")
    world.run(5)
    assert world.ledger.state.rollback.state == "fencing"
    assert world.participants["a"].restore_commands == []
    assert "EIO" in world.leader.machine.live(world.now).recovery()[1]
    world.fence_fails = ""
    world.run(until=recovered(world, 2))


@pytest.mark.parametrize("kind", ["fence", "restored", "rollback-failed"])
def test_pending_entry_of_an_older_incarnation_does_not_block_the_new_one(kind):
    """It occupies the slot that the same command needs for the newer incarnation."""
    world = with_epoch("a", "b", "c")
    held = []
    submit = world.submit

    def hold(coordinator, text):
        if f'"kind":"{kind}"' in text and '"incarnation":2' in text:
            held.append((coordinator, text))
        else:
            submit(coordinator, text)

    world.submit = hold
    world.kill_participant("b")
    failure = ("store", "EIO") if kind == "rollback-failed" else None
    world.revive("b", restore_fails=failure)
    world.run(until=lambda: held)
    world.kill_participant("c")
    world.revive("c", restore_fails=failure)
    world.run(until=lambda: world.ledger.state.incarnation == 3)
    world.run(0.5)
    world.submit = submit
    for participant in world.participants.values():
        participant.restore_fails = None
    for proposal in held:
        submit(*proposal)
    world.run(until=lambda: world.running(world.ledger.state.incarnation), limit=30)
    assert world.ledger.state.incarnation == (4 if failure else 3)


def test_waiting_for_a_participant_that_hangs_in_a_restore_is_bounded():
    world = with_epoch("a", "b")
    world.participants["a"].restores = False
    world.kill_participant("b")
    world.revive("b")
    world.run(until=lambda: world.ledger.state.rollbacks.get(2) is not None)
    world.run(RESTORE_DEADLINE_NS / SECOND - 5)
    assert world.ledger.state.rollback.state == "restoring"
    world.run(6)
    failed = world.ledger.state.rollbacks[2]
    assert failed.state == "failed"
    assert failed.participant == "a"
    assert "within 600 s" in failed.failure
    world.participants["a"].restores = True
    world.run(until=lambda: world.ledger.state.incarnation > 2)
    world.participants["a"].disconnect("cable")
    world.participants["a"].connect()
    world.run(until=lambda: world.running(world.ledger.state.incarnation))


@pytest.mark.parametrize("epoch", [1, None])
def test_an_operators_restore_begins_at_whatever_moment_of_an_epoch_it_is_asked_for(epoch):
    found = set()
    for wait_ms in count():
        world = with_epoch("a", "b")
        world.trigger()
        world.run(until=lambda: world.state_of(2) == "started")  # noqa: B023
        world.run(wait_ms / 1000)
        found.add(state := world.state_of(2))
        request = world.restore(epoch)
        world.run(until=lambda: request in world.answers)  # noqa: B023
        assert world.answers[request]["ok"], (wait_ms, world.answers[request])
        if state == "committed":
            break
    assert found == {"started", "sealed", "committed"}


def joining():
    world = with_epoch("a", "b")
    world.restore(None, renames=(("no/such", "no/other"),))  # from now on the leader knows the manifest
    world.run(1)
    world.add("c")
    return world


def coming_back():
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.revive("b")
    world.run(until=lambda: world.ledger.participants.by_session(3) is not None)
    return world


@pytest.mark.parametrize("scene", [joining, coming_back])
@pytest.mark.parametrize(
    "ask",
    [lambda world: world.restore(None), lambda world: world.ask(EpochTriggered(request="", patience_ns=3 * SECOND))],
    ids=["restore", "trigger"],
)
def test_an_operator_is_not_refused_after_any_event_of_a_join_or_of_the_leaders_own_rollback(scene, ask):
    for events in count():
        world = scene()
        left = count(events, -1)
        world.run(until=lambda: next(left) <= 0)  # noqa: B023
        state = world.ledger.state
        over = world.ready() and (len(state.topology.members) == 3 or world.running(2))
        lost = bool(world.ledger.participants.lost_members())
        request = ask(world)
        world.run(until=lambda: request in world.answers)  # noqa: B023
        answer = world.answers[request]
        assert answer["ok"] or (lost and answer["code"] == "not-ready"), (events, answer)
        if over:
            break
    assert events > 3


def test_sealed_epoch_is_committed_first():
    world = with_epoch("a", "b")
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "sealed")
    world.store_fails = "ENOSPC"
    world.kill_participant("b")
    world.revive("b")
    world.run(5)
    assert world.ledger.state.incarnation == 1
    world.store_fails = ""
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.epoch == 2


def test_corrupt_newest_manifest_falls_back_and_says_how_far():
    world = with_epoch("a", "b", policy=FALLING_BACK)
    commit(world, 2)
    world.corrupt.add(2)
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 2))
    record = world.ledger.state.rollback
    assert record.epoch == 1
    assert "epoch 1 in place of 2" in record.cause
    assert record.in_place_of == 2


def test_newest_manifest_that_cannot_be_read_now_is_waited_for_and_no_older_one_is_taken():
    """The manifest may still be there. To go further back now would give up work that was committed and released."""
    world = with_epoch("a", "b")
    commit(world, 2)
    world.store_fails = "EIO: Input/output error"
    world.kill_participant("b")
    world.revive("b")
    world.run(10)
    assert world.ledger.state.incarnation == 1
    state, why = world.leader.machine.live(world.now).recovery()
    assert state == "waiting"
    assert why.endswith("epoch 2 cannot be read: EIO: Input/output error")
    world.store_fails = ""
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.epoch == 2
    assert "in place of" not in world.ledger.state.rollback.cause
    assert not world.ledger.state.rollback.in_place_of


def test_part_that_a_participant_cannot_read_now_is_retried_from_the_same_epoch():
    world = with_epoch("a", "b")
    commit(world, 2)
    world.kill_participant("b")
    b = world.revive("b", restore_fails=("store", "EIO: Input/output error"))
    world.run(until=lambda: world.ledger.state.incarnation >= 3)
    b.restore_fails = None
    world.run(until=lambda: world.running(world.ledger.state.incarnation), limit=30)
    assert {record.epoch for record in world.ledger.state.rollbacks.values()} == {2}


def test_leader_takes_the_epoch_from_the_ledger_and_lists_no_store(monkeypatch):
    """D5: a listing that is old or empty changes nothing."""
    world = with_epoch("a", "b")
    monkeypatch.setattr(type(world.store), "list", lambda *_: pytest.fail("the store is listed"))
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.epoch == 1


@pytest.mark.parametrize("when", ["proposed", "fenced"])
def test_next_leader_in_the_middle_of_a_rollback_lists_no_store_either(monkeypatch, when):
    """D5: the listing is empty just when the leadership changes; that is no reason for a fresh start."""
    world = with_epoch("a", "b", "c")
    commit(world, 2)
    asked = []
    monkeypatch.setattr(type(world.store), "list", lambda *prefix: asked.append(prefix) or iter(()))
    old = world.leader
    new = world.coordinators[1]
    world.kill_participant("b")
    world.revive("b")
    world.run(
        until=lambda: (
            ("proposed", "rollback") in world.trace
            if when == "proposed"
            else world.ledger.state.rollback is not None and world.ledger.state.rollback.state == "restoring"
        )
    )
    world.kill(old)
    world.run(0.05)
    world.elect(new)
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.terms[-1] > 1
    assert world.ledger.state.rollback.epoch == 2
    assert {order.epoch for name in "abc" for order in world.participants[name].restore_commands} == {2}
    assert asked == []


def test_corrupt_object_of_a_participant_falls_back_too():
    world = with_epoch("a", "b", policy=FALLING_BACK)
    commit(world, 2)
    world.kill_participant("b")
    b = world.revive("b", restore_fails=("corrupt", "pack xyz: bad checksum"))
    world.run(until=lambda: world.ledger.state.rollbacks.get(2) is not None)
    world.run(until=lambda: world.ledger.state.rollbacks[2].state == "failed")
    b.restore_fails = None
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollbacks[2].epoch == 2
    assert world.ledger.state.rollback.epoch == 1


@pytest.mark.parametrize("leader_changes", [False, True])
@pytest.mark.parametrize(
    ("cause", "damage", "expected"),
    [
        ("a pack is damaged", PackDamage(fallback_epoch=1), 1),
        ("agent packs/epoch 1 is the newest without it: bad checksum", None, 2),
    ],
)
def test_the_reported_damage_chooses_the_fallback_whatever_its_cause_says(cause, damage, expected, leader_changes):
    world = with_epoch("a", "b", policy=FALLING_BACK)
    commit(world, 2)
    commit(world, 3)
    world.kill_participant("b")
    b = world.revive("b", restore_fails=("corrupt", cause), restore_damage=damage)
    world.run(until=lambda: 2 in world.ledger.state.rollbacks and world.ledger.state.rollbacks[2].state == "failed")
    b.restore_fails = None
    if leader_changes:
        world.kill(world.leader)
        world.elect(world.coordinators[1])
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollback.epoch == expected


def test_incompatible_state_stops_recovery_until_new_code_arrives():
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.revive("b", restore_fails=("unfit", "agent worker/b: no field x"))
    world.run(until=lambda: bool(world.ledger.state.stopped))
    world.run(5)
    assert world.ledger.state.incarnation == 2
    state, why = world.leader.machine.live(world.now).recovery()
    assert state == "stopped"
    assert "no field x" in why
    assert world.participants["a"].running_incarnation == 0 or world.participants["a"].running_incarnation == 1
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 3))


def test_crash_loop_backs_off_and_stops_with_a_clear_state():
    policy = replace_struct(RECOVERING, max_rollbacks=3, rollback_window_ns=600 * SECOND)
    world = cluster("a", "b", policy=policy)
    commit(world, 1)
    begun = []
    for incarnation in range(2, 5):
        world.kill_participant("b")
        world.revive("b")
        world.run(until=recovered(world, incarnation), limit=100)
        begun.append(world.now)
    assert begun[2] - begun[1] > 500 * MS
    world.kill_participant("b")
    world.revive("b")
    world.run(until=lambda: bool(world.ledger.state.stopped), limit=100)
    world.run(20)
    assert world.ledger.state.incarnation == 4
    assert "3 rollbacks within 600 s" in world.leader.machine.live(world.now).recovery()[1]
    request = world.restore(None, "looked into it")
    world.run(until=recovered(world, 5))
    assert world.answers[request]["ok"]


def test_manual_recovery_waits_for_the_operator():
    world = cluster("a", "b", policy=replace_struct(RECOVERING, recovery="manual"))
    world.kill_participant("b")
    world.revive("b")
    world.run(10)
    assert world.ledger.state.incarnation == 1
    assert "an operator has to restore" in world.leader.machine.live(world.now).recovery()[1]
    request = world.restore(None, "by hand")
    world.run(until=recovered(world, 2))
    assert world.answers[request] == {
        "ok": True,
        "outcome": "begun",
        "incarnation": 2,
        "epoch": 0,
        "members": 2,
        "aborted": [],
    }


def test_operator_rolls_back_to_an_older_epoch():
    world = with_epoch("a", "b")
    commit(world, 2)
    request = world.restore(1, "epoch 2 holds nonsense")
    world.run(until=recovered(world, 2))
    assert world.answers[request]["epoch"] == 1
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollback.epoch == 1


def test_operator_moves_an_agent_with_a_rollback_to_the_newest_epoch():
    """Three impossible moves are refused. An agent then moves to another host and back, with no epoch in between.

    No epoch records the intermediate host, so the restore command must name it.
    """
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a", "b", kinds=("worker",))
    world.add("c")
    world.run(until=world.ready)
    commit(world, 1)
    for moves, sentence in (
        ((("worker/a", "z"),), "z is not a live participant"),
        ((("worker/a", "c"),), "c does not take"),
        ((("worker/z", "b"),), "nobody hosts"),
    ):
        refused = world.restore(None, "move", moves)
        world.run(0.1)
        assert world.answers[refused]["code"] == "not-placed"
        assert sentence in world.answers[refused]["sentence"]
    request = world.restore(None, "move", (("worker/a", "b"),))
    world.run(until=recovered(world, 2))
    assert world.answers[request]["epoch"] == 1
    assert world.participants["b"].placed == ("worker/a", "worker/b")
    assert world.participants["a"].placed == ()
    world.run(until=world.ready)
    # Back again before any epoch of where it was: its host is told, in each order that says it.
    world.restore(None, "move", (("worker/a", "a"),))
    world.run(until=recovered(world, 3))
    assert [order.elsewhere for order in world.participants["b"].restore_commands] == [{}, {}]
    assert [order.elsewhere for order in world.participants["a"].restore_commands] == [{}, {"b": ("worker/a",)}]
    world.run(until=world.ready)
    commit(world, 2)


@pytest.mark.parametrize(("epoch", "code"), [(7, "unknown"), (2, "not-committed")])
def test_operator_request_for_an_impossible_restore_is_refused(epoch, code):
    world = with_epoch("a", "b")
    for participant in world.participants.values():
        participant.reports = False
    world.trigger()
    world.run(0.5)
    request = world.restore(epoch)
    world.run(0.1)
    assert world.answers[request]["code"] == code


def test_participant_from_the_previous_incarnation_triggers_a_new_one():
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.revive("b", restore_fails=("entered", "its disk says so"))
    world.run(until=lambda: world.ledger.state.incarnation == 2)
    world.run(until=lambda: world.ledger.state.rollback.state == "failed")
    world.participants["b"].restore_fails = None
    world.run(until=recovered(world, 3))


@pytest.mark.parametrize("seed", range(25))
def test_any_mixture_of_failures_ends_in_one_incarnation(seed):
    """Participants and leaders die at random moments, proposals get lost or doubled; then all heals."""
    world = World(policy=replace_struct(RECOVERING, max_rollbacks=0), seed=seed, jitter_ns=30 * MS)
    world.elect(world.coordinators[0])
    names = ["a", "b", "c", "d"]
    world.add(*names)
    chance = world.random
    world.run(until=world.ready)
    world.proposal_fault_rate = 0.1
    for _ in range(12):
        match chance.choice(["kill", "kill", "leader", "epoch", "cable", "wait"]):
            case "kill":
                name = chance.choice(names)
                if not world.participants[name].dead:
                    world.kill_participant(name)
                    world.later(
                        chance.randrange(3 * SECOND),
                        lambda name=name: world.participants[name].dead and world.revive(name),
                    )
            case "leader":
                if world.leader is not None:
                    old = world.leader
                    world.kill(old)
                    world.restart(old)
                    world.run(chance.random() * 0.3)
                world.elect(chance.choice([coordinator for coordinator in world.coordinators if coordinator.up]))
            case "epoch":
                if world.leader is not None and world.leader.machine.leading:
                    world.trigger()
            case "cable":
                participant = world.participants[chance.choice(names)]
                if not participant.dead and participant.connection is not None:
                    participant.disconnect("cable")
                    world.later(chance.randrange(SECOND), participant.connect)
            case _:
                pass
        world.run(chance.random() * 1.5)
    world.proposal_fault_rate = 0.0
    for name in names:
        participant = world.participants[name]
        if participant.fenced or participant.refused:
            world.kill_participant(name)
            world.revive(name)
    heal_until = world.now + 120 * SECOND

    def healed():
        for name in names:
            participant = world.participants[name]
            if (participant.fenced or participant.refused) and not participant.dead:
                participant.dead = True
                participant.disconnect("ends")
                world.revive(name)
        return world.running(world.ledger.state.incarnation) and world.ready()

    world.run(until=healed, limit=120)
    assert world.now <= heal_until
    world.trigger()
    number = world.ledger.state.epoch + 1
    world.run(until=lambda: world.state_of(number) == "committed", limit=30)
    assert world.replicas_agree()


def test_epoch_follows_a_leave_so_that_rollbacks_do_not_need_the_departed_participant():
    world = with_epoch("a", "b", "c")
    c = world.participants["c"]
    c.send(Leave(session=c.session))
    world.run(until=lambda: world.state_of(2) == "committed")
    assert sorted(world.epoch(2).members) == ["a", "b"]
    assert world.epoch(2).reason == "a participant has left"
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.epoch == 2


def test_all_participants_learn_the_incarnations_ancestry_even_if_absent_at_its_start():
    world = with_epoch("a", "b")
    world.add("c")
    world.run(until=lambda: world.participants["c"].running_incarnation == 1)
    world.kill_participant("c")
    world.run(until=recovered(world, 2))
    assert sorted(member.id for member in world.ledger.state.topology.members) == ["a", "b"]
    rollback = RecentRollback(2, 1, world.ledger.state.rollback.started_at)
    ancestry = Ancestry(incarnation=2, through=((1, 1),), recent_rollbacks=(rollback,))
    assert world.participants["a"].restore_commands[-1].ancestry == ancestry
    world.revive("c")
    world.run(until=lambda: world.participants["c"].running_incarnation == 2)
    assert world.participants["c"].restore_commands == []
    assert [message.ancestry for message in world.participants["c"].received if isinstance(message, Registered)] == [
        ancestry
    ]


def test_test_policy_has_automatic_recovery():
    assert isinstance(RECOVERING, PolicySettings)
    assert RECOVERING.recovery == "auto"


# --- an operator's words: names, losses, the same command twice -------------------------------------------------------


def test_agent_comes_back_under_another_name_and_keeps_it_over_crashes():
    """A restore renames an agent, and two crashes follow.

    Automatic rollbacks must repeat the rename until an epoch contains the new name.
    """
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.revive("b", agents=("worker/z",))
    world.run(2)
    request = world.restore(1, renames=(("worker/b", "worker/z"),))
    world.run(until=recovered(world, 2))
    assert world.answers[request]["outcome"] == "begun"
    assert world.ledger.state.rollback.renames == (("worker/b", "worker/z"),)
    assert world.participants["a"].restore_commands[-1].renames == (("worker/b", "worker/z"),)
    # Before the next epoch a crash goes back to the same one: its agent has the new name still.
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollback.automatic
    assert world.ledger.state.rollback.renames == (("worker/b", "worker/z"),)
    world.run(until=world.ready)
    commit(world, 2)
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 4))
    assert world.ledger.state.rollback.epoch == 2
    assert world.ledger.state.rollback.renames == ()
    assert world.replicas_agree()


@pytest.mark.parametrize(
    ("renames", "word"),
    [
        ((("worker/x", "worker/z"),), "holds no agent worker/x"),
        ((("worker/a", "worker/b"),), "holds an agent of that name"),
        ((("worker/a", "worker/z"), ("worker/b", "worker/z")), "both mapped to worker/z"),
        ((("worker/a", "worker/a"),), "mapped to itself"),
        ((("worker/a", "worker/z"),), "it would start with fresh state"),
    ],
)
def test_map_that_is_invalid_is_refused_by_name_and_nothing_happens(renames, word):
    world = with_epoch("a", "b")
    request = world.restore(1, renames=renames)
    world.run(1)
    assert world.answers[request]["code"] == "bad-map"
    assert word in world.answers[request]["sentence"]
    assert world.ledger.state.incarnation == 1


@pytest.mark.parametrize(("logs", "code"), [(500, None), (1_000, "left-out-full")])
def test_a_restore_records_how_far_each_log_was_previewed_or_is_refused(logs, code):
    world = with_epoch("a", "b")
    through = tuple((f"worker-{number:013}", 1_000_000) for number in range(logs))
    request = world.restore(1, leave_out=(), through=through)
    world.run(until=lambda: request in world.answers)
    assert world.answers[request].get("code") == code
    assert [rule.through for rule in world.ledger.state.left_out] == ([] if code else [through])


def test_map_to_a_name_that_nobody_hosts_is_refused_by_name():
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.run(LEASE_S + 1)
    request = world.restore(1, renames=(("worker/b", "worker/z"),))
    world.run(1)
    assert world.answers[request]["code"] == "not-placed"
    assert "worker/z" in world.answers[request]["sentence"]


def test_unclaimed_agents_are_dropped_only_on_request():
    """A participant is lost, and nobody else can host its agent.

    Dropping that agent loses state, so it needs the operator's consent. The consent lasts until the agent has a host
    again.
    """
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.run(LEASE_S + 1)
    refused = world.restore(1)
    world.run(1)
    assert world.answers[refused]["code"] == "not-placed"
    world.restore(1, allow_unclaimed=True)
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.dropped == ("worker/b",)
    # They stay given up when the cluster goes back to that epoch once more.
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollback.dropped == ("worker/b",)
    # Who hosts them again gets them again.
    world.revive("b")
    world.run(until=lambda: world.participants["b"].running_incarnation == 3)
    world.restore(1)
    world.run(until=recovered(world, 4))
    assert world.ledger.state.rollback.dropped == ()


def test_repeated_restore_request_joins_the_running_rollback():
    world = with_epoch("a", "b")
    world.participants["b"].restores_slowly = True
    first = world.restore(1)
    world.run(until=lambda: first in world.answers)
    again = world.restore(1)
    world.run(until=lambda: again in world.answers)
    assert world.answers[again]["incarnation"] == world.answers[first]["incarnation"] == 2
    world.run(until=recovered(world, 2))
    assert world.ledger.state.incarnation == 2


def test_manual_restore_repeated_after_losing_a_member_starts_a_new_rollback():
    world = cluster("a", "b", policy=replace_struct(RECOVERING, recovery="manual"))
    world.run(until=world.ready)
    commit(world, 1)
    world.participants["b"].restores_slowly = True
    first = world.restore(1)
    world.run(until=lambda: first in world.answers)
    world.kill_participant("b")
    world.revive("b")
    world.run(
        until=lambda: bool(world.ledger.participants.lost_members()) and world.ledger.state.participants["b"].live
    )
    again = world.restore(1)
    world.run(until=lambda: again in world.answers)
    assert world.answers[again]["incarnation"] == 3, "what began cannot come through without that session"
    world.run(until=recovered(world, 3))


def test_fallback_from_a_damaged_epoch_never_undoes_an_operators_restore():
    world = with_epoch("a", "b", policy=FALLING_BACK)
    commit(world, 2)
    world.restore(1)
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    commit(world, 3)
    world.corrupt.add(3)
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollback.epoch == 1, "epoch 2 was given up"


def test_a_damaged_older_epoch_does_not_stop_a_rollback():
    world = with_epoch("a", "b")
    commit(world, 2)
    world.corrupt.add(1)
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.epoch == 2


@pytest.mark.parametrize("chosen", [1, 2], ids=["older", "repaired"])
def test_by_default_only_an_operator_falls_back_to_an_older_epoch(chosen):
    world = cluster("a", "b", policy=RECOVERING)
    for number in (1, 2):
        world.run(until=world.ready)
        world.trigger()
        world.run(until=lambda number=number: world.state_of(number) == "committed")
    world.corrupt.add(2)
    world.kill_participant("b")
    world.revive("b")
    world.run(8)
    assert world.ledger.state.incarnation == 1
    doing, why = world.leader.machine.live(world.now).recovery()
    assert doing == "waiting"
    assert "`cleancut epoch restore 2`" in why
    assert "answered calls too, with `cleancut epoch restore 1`" in why
    request = world.restore(None)
    world.run(2)
    assert world.answers[request]["code"] == "corrupt"
    world.corrupt.discard(chosen)
    world.restore(chosen)
    world.run(until=recovered(world, 2))
    assert world.ledger.state.rollback.epoch == chosen


SWAP = (("worker/a", "worker/b"), ("worker/b", "worker/a"))


@pytest.mark.parametrize(("damaged", "expected"), [((), (2, ())), ((2,), (1, SWAP))])
def test_names_of_a_swap_are_swapped_once_however_far_the_next_rollback_goes(damaged, expected):
    world = with_epoch("a", "b", policy=FALLING_BACK)
    world.restore(1, renames=SWAP)
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    commit(world, 2)
    world.corrupt.update(damaged)
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 3))
    assert (world.ledger.state.rollback.epoch, world.ledger.state.rollback.renames) == expected


def test_repeated_rename_restore_to_the_start_joins_the_running_rollback():
    world = renamed_at_the_start("worker/y")
    world.kill_participant("b")
    world.revive("b", agents=("worker/z",))
    world.run(2)
    first = world.restore(0, renames=(("worker/y", "worker/z"),))
    world.run(until=lambda: world.ledger.state.incarnation == 3)
    again = world.restore(0, renames=(("worker/y", "worker/z"),))
    for wrong in (("worker/z", "worker/z"), ("worker/x", "worker/z")):
        refused = world.restore(0, renames=(wrong,))
        world.run(until=lambda refused=refused: refused in world.answers)
        assert world.answers[refused]["code"] == "bad-map"
    world.run(until=recovered(world, 3))
    world.run(1)
    assert [world.answers[request_id]["incarnation"] for request_id in (first, again)] == [3, 3]
    assert world.ledger.state.incarnation == 3


def test_rename_before_the_first_epoch_is_preserved():
    world = renamed_at_the_start("worker/z")
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 3))
    record = world.ledger.state.rollback
    assert record.epoch == 0
    assert record.automatic is True
    assert record.renames == (("worker/b", "worker/z"),)


def renamed_at_the_start(name):
    """The agent of b was renamed by a rollback to the start, before there was an epoch."""
    world = cluster("a", "b", policy=RECOVERING)
    world.kill_participant("b")
    world.revive("b", agents=(name,))
    world.run(2)
    world.restore(0, renames=(("worker/b", name),))
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    return world


def test_operator_renames_at_the_start_compose_with_earlier_renames():
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.revive("b", agents=("worker/y",))
    world.run(2)
    world.restore(1, renames=(("worker/b", "worker/y"),))
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    world.kill_participant("b")
    world.revive("b", agents=("worker/z",))
    world.run(2)
    world.restore(0, renames=(("worker/y", "worker/z"),))
    world.run(until=recovered(world, 3))
    record = world.ledger.state.rollback
    assert record.epoch == 0
    assert record.renames == (("worker/b", "worker/z"),)
    order = world.participants["a"].restore_commands[-1]
    assert order.ancestry.first_name("worker/z") == "worker/b"
    assert order.ancestry.current_name("worker/y", 2) == "worker/z"


def test_rollback_to_before_a_rename_keeps_renames_and_dropped_agents():
    world = with_epoch("a", "b", "c", policy=FALLING_BACK)
    world.kill_participant("b")
    world.kill_participant("c")
    world.revive("b", agents=("worker/z",))
    world.run(3)
    world.restore(1, renames=(("worker/b", "worker/z"),), allow_unclaimed=True)
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    commit(world, 2)
    world.corrupt.add(2)
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 3))
    record = world.ledger.state.rollback
    assert record.epoch == 1
    assert record.renames == (("worker/b", "worker/z"),)
    assert record.dropped == ("worker/c",)


def test_dropped_agent_that_is_hosted_again_is_not_dropped_again():
    """It starts from scratch. A rollback to the epoch that holds the earlier agent restores that one."""
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.run(2)
    world.restore(1, allow_unclaimed=True)
    world.run(until=recovered(world, 2))
    world.revive("b")
    world.run(until=lambda: world.participants["b"].running_incarnation == 2)
    world.kill_participant("a")
    world.revive("a")
    world.run(until=recovered(world, 3))
    record = world.ledger.state.rollback
    assert record.automatic is True
    assert record.epoch == 1
    assert record.dropped == ()


def test_only_a_rollback_to_the_epoch_that_an_operator_named_may_skip_a_newer_one():
    """Any other rollback is refused if a newer epoch was committed after it was prepared."""
    world = with_epoch("a", "b")
    proposed = []
    submit = world.submit
    world.submit = lambda at, text: (proposed.append(json.loads(text)), submit(at, text))
    world.restore(None)
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    world.trigger()
    world.run(until=lambda: world.state_of(2) == "committed")
    world.restore(1)
    world.run(until=recovered(world, 3))
    world.kill_participant("b")
    world.revive("b")
    world.run(until=recovered(world, 4))
    rollbacks = [command for command in proposed if command["kind"] == "rollback"]
    assert [(rollback["epoch"], rollback.get("newest")) for rollback in rollbacks] == [(1, 1), (1, None), (1, 1)]


def with_newcomers(*names, durability="turn", takeover_s=0):
    """A cluster in which all have logs of turns, and whose only epoch does not hold these participants."""
    policy = replace_struct(RECOVERING, durability=durability, takeover_after_ns=takeover_s * SECOND)
    world = World(policy=policy)
    world.elect(world.coordinators[0])
    world.add("a", durability=durability)
    world.run(until=world.ready)
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")
    world.add(*names, durability=durability)
    world.run(until=lambda: len(world.ledger.state.topology.members) == 1 + len(names) and world.ready())
    return world


def lose(world, *names):
    for name in names:
        world.kill_participant(name)
    world.run(until=lambda: all(world.ledger.state.participants[name].state == "lost" for name in names))


@pytest.mark.parametrize("takeover_s", [0, 5])
def test_a_participant_that_may_have_a_turn_log_is_awaited_forever(takeover_s):
    """The epoch does not hold its agents, so only this rule stops the rollback."""
    world = with_newcomers("b", takeover_s=takeover_s)
    lose(world, "b")
    world.run(100)
    assert world.ledger.state.incarnation == 1
    live = world.leader.machine.live(world.now)
    doing, why = live.recovery()
    assert doing == "waiting"
    assert "Start b again, which undoes nothing" in why
    assert "since epoch 1, answered calls too, with `cleancut epoch restore latest --allow-reordering`" in why
    assert live.recovery_waits_ms() is None


@pytest.mark.parametrize(("durability", "incarnation"), [("turn", 1), ("epoch", 2)])
def test_agents_move_to_a_taker_by_themselves_only_if_that_undoes_no_answer(durability, incarnation):
    policy = replace_struct(RECOVERING, durability=durability, takeover_after_ns=5 * SECOND)
    world = World(policy=policy)
    world.elect(world.coordinators[0])
    world.add("a", "b", durability=durability, kinds=("worker",))
    world.run(until=lambda: len(world.ledger.state.topology.members) == 2 and world.ready())
    commit(world, 1)
    lose(world, "b")
    world.run(100)
    assert world.ledger.state.incarnation == incarnation


def test_wait_ends_when_a_participant_returns_without_its_turn_log():
    world = with_newcomers("b")
    lose(world, "b")
    world.run(3)
    assert world.ledger.state.incarnation == 1
    world.revive("b", durability="turn")
    world.run(until=recovered(world, 2), limit=10)


def test_participant_returning_with_its_turn_log_causes_no_rollback():
    world = with_newcomers("b")
    session = world.participants["b"].session
    lose(world, "b")
    world.run(3)
    world.revive("b", durability="turn", resumes=Resumption(session=session, line=session, incarnation=1))
    world.run(until=lambda: world.ledger.state.participants["b"].state == "member" and world.ready())
    world.run(5)
    assert world.ledger.state.incarnation == 1


def test_a_participant_with_an_inconsistent_turn_log_is_no_longer_awaited():
    world = with_newcomers("b")
    session = world.participants["b"].session
    lose(world, "b")
    world.revive("b", durability="turn", resumes=Resumption(session=session, line=session, incarnation=1))
    world.run(until=lambda: world.ledger.state.participants["b"].state == "member" and world.ready())
    speaker = world.participants["a"]
    broken = world.participants["b"]
    broken.dead = True
    speaker.send(StreamBroken(session=speaker.session, peer="b", peer_session=broken.session, cause="it has less"))
    world.run(until=recovered(world, 2), limit=10)
    assert world.ledger.state.participants["b"].damaged


def test_an_operator_who_asks_for_a_rollback_waits_for_no_turn_log():
    world = with_newcomers("b")
    lose(world, "b")
    world.restore(1)
    world.run(until=recovered(world, 2), limit=10)


def test_recovery_does_not_wait_if_there_are_no_turn_logs():
    """With `durability="epoch"`, a lost participant that no epoch holds does not hold up a rollback."""
    world = with_newcomers("b", durability="epoch")
    lose(world, "b")
    world.run(until=recovered(world, 2), limit=10)


def test_an_intact_turn_log_is_not_awaited_if_another_is_lost():
    world = with_newcomers("b", "c", takeover_s=5)
    lose(world, "b", "c")
    world.revive("b", durability="turn")
    world.run(until=recovered(world, 2), limit=10)


def test_participant_learns_whether_its_previous_process_was_lost():
    """That includes one that becomes a member for the first time by a rollback."""
    world = with_epoch("a", "b")
    world.kill_participant("b")
    world.revive("b")
    world.add("c")
    world.run(until=recovered(world, 2))
    told = {
        name: [order.returns for order in participant.restore_commands]
        for name, participant in world.participants.items()
    }
    assert told["a"] == [False]
    assert told["b"] == [True]
    assert set(told["c"]) <= {False}


def test_rename_without_an_epoch_does_not_join_the_running_rollback():
    world = with_epoch("a", "b")
    world.participants["b"].restores_slowly = True
    first = world.restore(1)
    world.run(until=lambda: first in world.answers)
    wrong = world.restore(None, renames=(("worker/a", "worker/a"),))
    world.run(until=lambda: wrong in world.answers)
    assert world.answers[wrong]["code"] == "bad-map"
    right = world.restore(None, renames=SWAP)
    world.run(until=lambda: right in world.answers)
    assert world.answers[right]["incarnation"] == 3
    world.run(until=recovered(world, 3))
    assert world.ledger.state.rollback.renames == SWAP


def test_move_to_a_lost_participant_is_refused_and_recovery_proceeds():
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a", "b", "c", kinds=("worker",))
    world.run(until=world.ready)
    commit(world, 1)
    request = world.restore(None, moves=(("worker/a", "b"),))
    world.kill_participant("b")
    world.run(until=lambda: request in world.answers, limit=20)
    assert world.answers[request]["code"] == "not-placed"
    assert "b is no longer a live participant" in world.answers[request]["sentence"]
    world.run(until=recovered(world, 2), limit=20)
    assert world.ledger.participants.host_of("worker/a") == "a"
    assert world.ledger.participants.host_of("worker/b") in ("a", "c")


@pytest.mark.parametrize(("epoch", "agents"), [(None, ("worker/b",)), (1, ("worker/a", "worker/b"))])
def test_an_abandoned_restore_brings_an_ended_agent_back_only_with_an_epoch_that_has_it(epoch, agents):
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a", "b", kinds=("worker",))
    world.run(until=world.ready)
    commit(world, 1)
    a = world.participants["a"]
    a.send(Leave(session=a.session))
    world.run(until=lambda: world.state_of(2) == "committed")

    abandoned = world.restore(1)
    world.run(until=lambda: any('"kind":"adopt"' in entry for entry in world.log))
    world.elect(world.coordinators[1])
    world.run(3)
    assert world.answers[abandoned]["code"] == "unknown-outcome"
    assert world.ledger.state.adoptions == {"worker/a": "b"}

    world.restore(epoch)
    world.run(until=recovered(world, 2))
    assert world.participants["b"].placed == agents
    assert world.replicas_agree()


def given_away(policy=RECOVERING):
    """b hosts the agent of a now."""
    world = World(policy=policy)
    world.elect(world.coordinators[0])
    world.add("b", kinds=("worker",))
    world.add("a", "c")
    world.run(until=world.ready)
    commit(world, 1)
    world.restore(1, "move", (("worker/a", "b"),))
    world.run(until=recovered(world, 2))
    world.run(until=world.ready)
    return world


@pytest.mark.parametrize("epoch", [1, 2], ids=["before it was given away", "behind that"])
def test_moved_agent_that_left_does_not_restart_on_its_old_host_before_a_rollback(epoch):
    """Its first host still declares the agent when it connects again, but does not run it: a message for it would get
    lost.
    """
    world = given_away()
    commit(world, 2)
    b = world.participants["b"]
    b.send(Leave(session=b.session))
    world.run(until=lambda: world.ledger.state.participants["b"].state == "left")
    world.participants["a"].disconnect("cable")
    world.later(100 * MS, world.participants["a"].connect)
    world.run(3)
    world.run(until=lambda: world.state_of(3) == "committed")
    members = {member.id: member.agents for member in world.ledger.state.topology.members}
    assert members == {"a": (), "c": ("worker/c",)}
    # The epoch has it, its last host has left, and who declares it is there.
    request = world.restore(epoch)
    world.run(until=lambda: request in world.answers)
    assert "hosts, or can take, worker/b (on b before)" in world.answers[request]["sentence"]
    world.restore(epoch, allow_unclaimed=True)
    world.run(until=recovered(world, 3))
    members = {member.id: member.agents for member in world.ledger.state.topology.members}
    assert members == {"a": ("worker/a",), "c": ("worker/c",)}


def test_moved_agent_waits_for_its_lost_host():
    world = given_away()
    world.kill_participant("b")
    world.run(until=lambda: world.ledger.state.participants["b"].state == "lost")
    world.revive("b")
    world.run(until=recovered(world, 3))
    members = {member.id: member.agents for member in world.ledger.state.topology.members}
    assert members["a"] == ()


def hosts(world):
    return {agent: member.id for member in world.ledger.state.topology.members for agent in member.agents}


def first_number(world, agent):
    """The number from which the ids of the agent's first messages are derived."""
    (member,) = [member for member in world.ledger.state.topology.members if agent in member.agents]
    return dict(member.fresh_of).get(agent, member.fresh)


@pytest.mark.parametrize("epoch", [1, 2], ids=["before it was given away", "behind that"])
@pytest.mark.parametrize("takeover_s", [0, 5])
def test_a_returning_host_immediately_gets_its_adopted_agents(epoch, takeover_s):
    """The host gets it back although its program does not declare it, so the rollback waits for nobody."""
    world = given_away(replace_struct(RECOVERING, takeover_after_ns=takeover_s * SECOND))
    if epoch == 2:
        commit(world, 2)
    lose(world, "b")
    world.run(1)
    before = world.now
    world.revive("b")
    world.run(until=recovered(world, 3))
    assert (world.now - before) / SECOND < 1
    assert hosts(world) == {"worker/a": "b", "worker/b": "b", "worker/c": "c"}


def test_recovery_waits_for_the_current_host_not_the_one_in_the_epoch():
    world = given_away(replace_struct(RECOVERING, takeover_after_ns=0))
    lose(world, "b")
    world.run(2)
    assert "worker/a, worker/b (on b before)" in world.leader.machine.live(world.now).recovery()[1]


def test_agent_whose_host_comes_back_with_code_that_does_not_take_it_is_waited_for_as_before():
    world = given_away()
    lose(world, "b")
    world.participants["b"].kinds = ()
    before = world.now
    world.revive("b")
    world.run(until=recovered(world, 3), limit=20)
    assert 4 < (world.now - before) / SECOND < 7
    assert hosts(world) == {"worker/a": "a", "worker/b": "b", "worker/c": "c"}


def test_a_program_that_renames_its_agents_does_not_get_the_old_names():
    """The host could take their kind.

    But an operator has to map the old names, which is not possible once they have a host.
    """
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a", "b", kinds=("worker",))
    world.run(until=world.ready)
    commit(world, 1)
    lose(world, "a")
    world.revive("a", agents=("worker/new",))
    world.run(2)
    assert world.ledger.state.incarnation == 1
    world.restore(1, renames=(("worker/a", "worker/new"),))
    world.run(until=recovered(world, 2))
    assert hosts(world) == {"worker/new": "a", "worker/b": "b"}


def test_host_that_missed_a_rollback_loses_its_adopted_agents():
    """The agent was renamed since. Under the old name a second one would begin."""
    world = given_away()
    lose(world, "b")
    world.add("d", agents=("worker/new", "worker/b"))
    world.participants["a"].disconnect("cable")
    world.participants["a"].dead = True
    world.run(until=lambda: world.ledger.state.participants["a"].state == "lost")
    world.revive("a", agents=("other/a",), new_kinds=("other",))
    world.run(1)
    world.restore(1, renames=(("worker/a", "worker/new"),))
    world.run(until=recovered(world, 3))
    assert hosts(world)["worker/new"] == "d"
    world.revive("b", agents=("other/b",))
    world.run(until=lambda: "b" in {member.id for member in world.ledger.state.topology.members})
    assert hosts(world) == {"worker/new": "d", "worker/b": "d", "worker/c": "c", "other/a": "a", "other/b": "b"}


def test_moved_agent_returns_to_its_original_host_if_the_new_one_stays_down():
    """A participant that declares the agent takes it before any that only takes its kind."""
    world = given_away()
    world.add("d", agents=("worker/z",), kinds=("worker",))
    world.run(until=lambda: "worker/z" in hosts(world) and world.ready())
    commit(world, 2)
    lose(world, "b")
    world.run(until=recovered(world, 3), limit=20)
    assert hosts(world) == {"worker/a": "a", "worker/b": "d", "worker/c": "c", "worker/z": "d"}


def late_and_given_away():
    """The agent of d began after the epoch, and b hosts it now."""
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("b", kinds=("worker",))
    world.add("a")
    world.run(until=world.ready)
    commit(world, 1)
    world.add("d")
    world.run(until=lambda: "worker/d" in hosts(world))
    world.restore(None, moves=(("worker/d", "b"),))
    world.run(until=recovered(world, 2))
    assert hosts(world)["worker/d"] == "b"
    return world


def test_unsaved_agent_starts_on_its_original_host_if_its_adopter_stays_down():
    """A rollback does not wait for an agent that its epoch does not hold, so the first host takes it."""
    world = late_and_given_away()
    world.add("e", agents=("other/e",), kinds=("worker",))
    world.run(until=lambda: "other/e" in hosts(world))
    lose(world, "b")
    world.run(until=recovered(world, 3), limit=20)
    assert hosts(world)["worker/b"] == "e"
    assert hosts(world)["worker/d"] == "d"
    assert world.participants["d"].placed == ("worker/d",)
    # The other one comes back, and leaves it there.
    world.revive("b")
    world.run(until=lambda: "b" in {member.id for member in world.ledger.state.topology.members})
    assert hosts(world)["worker/d"] == "d"


def test_undone_unsaved_agent_restarts_with_the_same_ids():
    """It repeats its work with the same ids, even if its first host has left and come back with another number."""
    world = late_and_given_away()
    world.add("e", agents=("other/e",), kinds=("worker",))
    d = world.participants["d"]
    d.send(Leave(session=d.session))
    world.run(until=lambda: world.ledger.state.participants["d"].state == "left")
    d.dead = True
    world.revive("d")
    world.run(until=lambda: {"b", "d", "e"} <= {member.id for member in world.ledger.state.topology.members})
    number = first_number(world, "worker/d")
    lose(world, "b")
    world.run(until=recovered(world, 3), limit=20)
    assert hosts(world)["worker/d"] == "d"
    assert first_number(world, "worker/d") == number
    assert first_number(world, "worker/d") != world.ledger.state.participants["d"].fresh


def test_unsaved_agent_stays_with_the_host_that_it_was_given_to_if_that_comes_back():
    world = late_and_given_away()
    lose(world, "b")
    world.revive("b")
    world.run(until=recovered(world, 3))
    assert hosts(world)["worker/d"] == "b"


def test_an_undeclared_unsaved_agent_goes_to_a_host_that_takes_its_kind():
    world = late_and_given_away()
    world.add("e", agents=("other/e",), kinds=("worker",))
    world.run(until=lambda: "other/e" in hosts(world))
    lose(world, "b", "d")
    world.run(until=recovered(world, 3), limit=20)
    assert hosts(world)["worker/d"] == "e"
    # What declares it comes back as a spare.
    world.revive("d")
    world.run(until=lambda: "d" in {member.id for member in world.ledger.state.topology.members})
    assert hosts(world)["worker/d"] == "e"


def test_an_unsaved_agent_without_a_host_blocks_nothing():
    world = late_and_given_away()
    lose(world, "b", "d")
    world.participants["b"].kinds = ()
    world.revive("b")
    world.run(until=recovered(world, 3))
    assert "worker/d" not in hosts(world)
    world.revive("d")
    world.run(until=lambda: "worker/d" in hosts(world))
    assert hosts(world)["worker/d"] == "d"


def test_unsaved_agent_is_not_started_on_a_host_that_no_longer_declares_it():
    """Its host does not take its kind any more, and no live participant declares it."""
    world = late_and_given_away()
    world.add("e", agents=("other/e",), kinds=("worker",))
    world.run(until=lambda: "other/e" in hosts(world))
    lose(world, "b", "d")
    world.participants["b"].kinds = ()
    world.revive("b")
    world.run(until=recovered(world, 3))
    assert "worker/d" not in hosts(world)


def test_unsaved_agent_waits_for_the_host_that_declares_it():
    world = late_and_given_away()
    world.add("e", agents=("other/e",), kinds=("worker",))
    world.add("f")
    world.run(until=lambda: {"other/e", "worker/f"} <= hosts(world).keys())
    lose(world, "f")
    world.run(until=recovered(world, 3))
    assert "worker/f" not in hosts(world)
    world.revive("f")
    world.run(until=lambda: "worker/f" in hosts(world))
    assert hosts(world)["worker/f"] == "f"


def test_a_renamed_agent_counts_as_saved_in_the_epoch():
    """A request that names an epoch cancels all renames since: no second agent begins under the new name."""
    world = World(policy=RECOVERING)
    world.elect(world.coordinators[0])
    world.add("a")
    world.add("b", "e", kinds=("worker",))
    world.run(until=world.ready)
    commit(world, 1)
    world.kill_participant("a")
    world.revive("a", agents=("worker/new",))
    world.run(2)
    world.restore(1, renames=(("worker/a", "worker/new"),))
    world.run(until=recovered(world, 2))
    world.restore(None, moves=(("worker/new", "b"),))
    world.run(until=recovered(world, 3))
    assert hosts(world) == {"worker/new": "b", "worker/b": "b", "worker/e": "e"}
    lose(world, "b")
    request = world.restore(1)
    world.run(until=recovered(world, 4))
    assert world.answers[request]["outcome"] == "begun"
    assert hosts(world) == {"worker/a": "e", "worker/b": "e", "worker/e": "e"}


def test_a_recovery_that_waits_for_a_renamed_kind_names_the_remedy():
    world = with_epoch("a")
    lose(world, "a")
    world.run(1)
    assert "renamed" not in world.leader.machine.live(world.now).recovery()[1]
    world.revive("a", agents=("helper/a",), kinds=(), new_kinds=("helper",))
    world.run(2)
    said = world.leader.machine.live(world.now).recovery()[1]
    assert "a is back without the kind worker. If you have renamed it, give its class renamed_from=('worker',)" in said
