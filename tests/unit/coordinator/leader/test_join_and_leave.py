"""Participants without agents, newcomers that declare a lost member's agents, series of crashes; and mutants for
each.
"""

from __future__ import annotations

from itertools import pairwise

import pytest

from coordinator.leader import crash_loops as series
from coordinator.leader.events import ForgetRequested
from coordinator.leader.members import Members
from coordinator.ledger.participants import Participants
from coordinator.ledger.records import ParticipantRecord
from coordinator.ledger.rollbacks import Rollbacks
from protocol.control.messages import Suspend
from protocol.ids import IDENTITY_CHARS
from tests.support.fakes.coordinator_world import MS, RECOVERING, SECOND, cluster, replace_struct


def with_epoch(*names, **attributes):
    world = cluster(*names, policy=RECOVERING, **attributes)
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")
    return world


def visit(world, **attributes):
    """Start a new process of a participant without agents."""
    world.add("guest", boot=f"boot-{next(world.serial)}", **attributes).agents = ()


def lose(world, name):
    world.kill_participant(name)
    world.run(until=lambda: not world.ledger.state.participants[name].live)


def crash(world, name):
    """Kill and restart a participant; returns the rollback."""
    incarnation = world.ledger.state.incarnation + 1
    world.kill_participant(name)
    world.revive(name)
    world.run(until=lambda: world.running(incarnation))
    return world.ledger.state.rollback


@pytest.mark.thorough(but=["0", "1", "2", "3"])
@pytest.mark.parametrize("seed", range(12))
def test_agentless_participant_joining_and_leaving_stops_no_epochs(seed):
    policy = replace_struct(RECOVERING, kind="periodic", interval_ns=SECOND)
    world = cluster("a", "b", policy=policy, seed=seed, jitter_ns=5 * MS, identity="5" * IDENTITY_CHARS)
    manner = [{"accepts": False}, {"reports": False}, {}][seed % 3]
    world.proposal_fault_rate = 0.05
    for _ in range(3):
        before = world.ledger.state.committed
        for _ in range(12):
            visit(world, **manner)
            world.run(world.random.choice([0.3, 2, 2]))
            world.kill_participant("guest")
        assert world.ledger.state.incarnation == 1
        assert world.ledger.state.committed >= before + 2
        if seed >= 6:
            old = world.leader
            world.kill(old)
            world.restart(old)
            world.elect(world.random.choice(world.coordinators))
    assert world.replicas_agree()


@pytest.mark.parametrize("last_epoch", [True, False], ids=["committed", "dismissed-before"])
def test_graceful_leave_is_confirmed_only_after_the_last_epoch_commits(last_epoch):
    world = with_epoch("a", identity="5" * IDENTITY_CHARS)
    guest = world.add("guest", reports=last_epoch)
    guest.agents = ()
    world.run(until=lambda: guest.running_incarnation and world.ready())
    guest.send(Suspend(session=guest.session, incarnation=guest.running_incarnation, holds_messages=True))
    world.run(until=lambda: world.ledger.state.participants["guest"].hands_over)
    guest.silent = not last_epoch
    world.run(until=lambda: not world.ledger.state.participants["guest"].live)
    assert bool(world.ledger.state.participants["guest"].last_epoch) == last_epoch

    # The leader's last message was lost, so the same process asks again.
    guest.disconnect()
    guest.silent = False
    guest.left = False
    guest.fenced = ""
    guest.connect()
    world.run(until=lambda: guest.refused)
    assert guest.refused == ["left" if last_epoch else "fenced"]


def test_operator_epoch_starts_despite_a_participant_that_never_accepts_the_topology():
    world = with_epoch("a")
    for _ in range(3):
        visit(world, accepts=False)
        world.run(2)
        world.trigger()
        world.kill_participant("guest")
    assert world.ledger.state.committed > 1


def test_rollback_continues_without_an_agentless_participant():
    world = with_epoch("a", "b")
    visit(world, restores=False)
    world.run(1)
    world.kill_participant("b")
    world.revive("b")
    world.run(1)
    assert world.ledger.state.rollback.state == "restoring"
    lose(world, "guest")
    world.run(until=world.ready)
    assert world.running(2)


def test_losing_a_host_of_only_adopted_agents_causes_a_rollback():
    world = with_epoch("a", "b")
    visit(world, kinds=("worker",))
    lose(world, "b")
    world.run(until=lambda: world.running(2))
    lose(world, "guest")
    assert [member.id for member in world.ledger.participants.lost_members()] == ["guest"]


@pytest.mark.parametrize(("met", "incarnation"), [(True, 1), (False, 2)])
def test_without_a_cluster_identity_a_lost_legacy_agentless_participant_causes_a_rollback(met, incarnation):
    world = with_epoch("a")
    visit(world)
    world.run(1)
    world.kill_participant("guest")
    if not met:
        world.elect(world.coordinators[1])
    world.run(until=lambda: not world.ledger.state.participants["guest"].live)
    world.run(until=world.ready)
    assert world.ledger.state.incarnation == incarnation


@pytest.mark.parametrize("epoch", [True, False])
@pytest.mark.parametrize("then", ["back", "back without it", "time", "word"])
def test_agents_of_a_lost_participant_stay_its_own(then, epoch):
    world = with_epoch("a", "b") if epoch else cluster("a", "b", policy=RECOVERING)
    lose(world, "b")
    world.add("x", agents=("worker/b",))
    world.run(2)
    assert world.ledger.state.incarnation == 1
    assert "x declares worker/b" in world.leader.machine.live(world.now).recovery()[1]
    if then == "back":
        world.revive("b")
    elif then == "back without it":
        world.revive("b", agents=("worker/other",))
    elif then == "word":
        world.restore(None)
    world.run(until=lambda: world.running(2), limit=6 if then == "time" else 0.5)
    assert world.ledger.participants.host_of("worker/b") == ("b" if then == "back" else "x")
    assert world.replicas_agree()


def test_repeated_crashes_shorten_the_epoch_interval_so_each_undoes_less():
    world = cluster("a", "b", policy=replace_struct(RECOVERING, kind="periodic", interval_ns=10 * SECOND))

    def gap():
        for _ in range(2):
            before = world.ledger.state.committed
            began = world.now
            world.run(until=lambda before=before: world.ledger.state.committed > before)
        return (world.now - began) / SECOND

    undone = []
    for _ in range(6):
        world.run(gap() * 0.9)
        rollback = crash(world, "b")
        assert rollback.waited_ns < 100 * MS
        undone.append(rollback.elapsed_ns)
    assert all(after < before * 0.7 for before, after in pairwise(undone[1:]))
    world.run(170)
    assert gap() > 9.9, "afterwards the policy's interval holds again"


def test_repeated_rollbacks_back_off_and_the_backoff_resets_later():
    world = with_epoch("a", "b")
    waited = [crash(world, "b").waited_ns for _ in range(7)]
    assert all(after > before * 1.5 for before, after in pairwise(waited[1:]))
    world.run(31)
    assert crash(world, "b").waited_ns < 100 * MS


def test_only_an_abandoned_participant_is_unlisted_until_it_returns():
    world = with_epoch("a", "b")

    def forget(name):
        request = world.ask(ForgetRequested(request="", participant=name))
        world.run(until=lambda: request in world.answers)
        return world.answers[request].get("code"), [row.id for row in world.ledger.participants.listed()]

    assert forget("b") == ("still-there", ["a", "b"])
    lose(world, "b")
    assert forget("b") == ("still-awaited", ["a", "b"])
    world.restore(None, allow_unclaimed=True)
    world.run(until=lambda: world.running(2))
    assert forget("b") == (None, ["a"])
    assert forget("b") == forget("No Name") == ("no-participant", ["a"])
    world.revive("b")
    world.run(1)
    assert forget("b") == ("still-there", ["a", "b"])


def comes_and_goes():
    test_agentless_participant_joining_and_leaving_stops_no_epochs(0)


def stays_its_own():
    test_agents_of_a_lost_participant_stay_its_own("back", epoch=True)


@pytest.mark.parametrize(
    ("owner", "name", "bug", "oracle"),
    [
        (ParticipantRecord, "agentless", False, comes_and_goes),
        (Members, "epoch_first", lambda *_: None, comes_and_goes),
        (Rollbacks, "continue_without", lambda *_: True, test_rollback_continues_without_an_agentless_participant),
        (Participants, "of_lost_members", lambda *_, but: set(), stays_its_own),
        (
            series,
            "epoch_due",
            lambda _, last_started, by_policy: by_policy,
            test_repeated_crashes_shorten_the_epoch_interval_so_each_undoes_less,
        ),
    ],
)
def test_a_mutant_is_caught(monkeypatch, owner, name, bug, oracle):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError):
        oracle()
