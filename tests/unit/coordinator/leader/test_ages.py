"""Decisions that depend on how much time has passed, while wall clocks are set by hours."""

from __future__ import annotations

import pytest

from coordinator.leader.ages import Ages, Spacing
from coordinator.ledger import EpochRecord, LedgerState
from tests.support.fakes.coordinator_world import RECOVERING, SECOND, cluster, replace_struct

HOUR = 3600 * SECOND


def with_epoch():
    world = cluster("a", "b", policy=RECOVERING)
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")
    return world


def lose_b(world, incarnation):
    world.kill_participant("b")
    world.revive("b")
    world.run(until=lambda: world.running(incarnation))


@pytest.mark.parametrize("hours", [1, -1])
@pytest.mark.parametrize("change", ["none", "other-leader", "restarted"])
def test_timers_age_by_the_time_that_passes_and_not_by_a_leaders_wall_clock(hours, change):
    world = with_epoch()
    since = world.now
    world.run(10)
    world.wall_offset += hours * HOUR
    leader = world.leader
    if change != "none":
        world.kill(leader)
        if change == "restarted":
            world.run(1)
            world.restart(leader)
        world.elect(
            leader
            if change == "restarted"
            else next(coordinator for coordinator in world.coordinators if coordinator.up)
        )
        world.run(5)
    lose_b(world, 2)
    passed = (world.now - since) / SECOND
    order = world.participants["a"].restore_commands[-1]
    assert passed - 3 < order.elapsed_ns / SECOND < passed + 1


def test_wall_clocks_are_the_fallback_if_no_leader_saw_the_epoch_start():
    world = with_epoch()
    leader = world.leader
    world.kill(leader)
    world.run(20)
    leader.ages = {}
    world.restart(leader)
    world.elect(leader)
    world.run(5)
    lose_b(world, 2)
    assert 20 < world.participants["a"].restore_commands[-1].elapsed_ns / SECOND < 40


@pytest.mark.parametrize("hours", [1, -1])
def test_rollbacks_in_a_row_are_counted_although_the_clock_is_set_between_them(hours):
    world = cluster("a", "b", policy=replace_struct(RECOVERING, max_rollbacks=2, rollback_window_ns=600 * SECOND))
    for incarnation in (2, 3):
        lose_b(world, incarnation)
        world.wall_offset += hours * HOUR
    world.kill_participant("b")
    world.revive("b")
    world.run(until=lambda: bool(world.ledger.state.stopped), limit=100)
    assert world.ledger.state.incarnation == 3


def test_rollbacks_of_long_ago_do_not_count_although_the_clock_was_set_back_to_them():
    world = cluster("a", "b", policy=replace_struct(RECOVERING, max_rollbacks=2, rollback_window_ns=60 * SECOND))
    for incarnation in (2, 3):
        lose_b(world, incarnation)
    world.run(300, limit=400)
    world.wall_offset -= 300 * SECOND
    lose_b(world, 4)
    assert not world.ledger.state.stopped


def test_ledger_records_wall_time_unless_that_changes_which_rollbacks_count():
    spacing = Spacing(window_ns=100, earlier=((1000, 150), (1100, 50)))
    assert spacing.at(1151) == 1151, "milliseconds more or less are no reason"
    assert spacing.at(5000) == 1150
    assert spacing.at(1010) == 1150
    assert Spacing(window_ns=100, earlier=()).at(7) == 7


def test_reapplied_entry_changes_no_recorded_age():
    ages = Ages()
    state = LedgerState(cluster="shop")
    started = {"ok": True, "epoch": 3, "topology": 1, "members": 2}
    assert ages.applied(started, state, 100, wall=0)
    assert not ages.applied(started, state, 900, wall=0)
    assert ages.of("epoch 3 started", 1000) == 900
    assert ages.of("epoch 4 started", 1000) is None


def test_replayed_epoch_ages_use_wall_time_capped_by_the_previous_epoch():
    state = LedgerState(cluster="shop")
    for number, at in ((3, 5_000), (4, 5_300), (5, 1_000)):
        state.epochs[number] = EpochRecord(
            epoch=number, started_at=at, deadline_ns=1, terms=(1,), incarnation=1, topology=1
        )
    ages = Ages({"epoch 3 started": 100})
    assert ages.applied({"ok": True}, state, 700, wall=5_500, old=True)
    assert [ages.of(f"epoch {number} started", 1000) for number in (3, 4, 5)] == [900, 500, 500]
    assert not ages.applied({"ok": True}, state, 800, wall=9_999_999)
