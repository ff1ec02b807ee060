"""Coordinators are added and removed in the simulated Raft world. `test_raft_simulation.py` runs its random schedules.

Each story holds with the rules of `membership.py`, and fails without the rule that it is about.
"""

from contextlib import closing, contextmanager
from dataclasses import replace

import pytest

from coordinator.runtime.raft import pinned
from coordinator.runtime.raft.membership import Membership
from coordinator.runtime.raft.seats import Seat
from protocol.errors import Refused, StoreError
from simulations.components.raft.changes import ChangingWorld
from simulations.components.raft.kinds import KINDS
from simulations.components.raft.world import run_schedule, simulated_library

pytestmark = pytest.mark.simulation


@contextmanager
def group(size, compact_entries=10**9):
    world = ChangingWorld(1, replace(KINDS["changes-from-one"], size=size, compact_entries=compact_entries))
    with simulated_library(world), closing(world):
        world.open()
        run(world, world.settled)
        yield world
        assert world.outcome.violations == []


def run(world, until):
    for _ in range(600):
        if until():
            return
        world.round()
        world.check()
    raise AssertionError("it never happens")


def wait(world, rounds=60):
    end = world.outcome.steps + rounds
    run(world, lambda: world.outcome.steps >= end)


def leader(world):
    return next((name for name, member in world.members.items() if member.raft.leads), None)


def members(world, name):
    return world.members[name].raft.membership.current


def change(world, name, *, add):
    run(world, lambda: leader(world) and world.change(leader(world), name, add=add) == "")
    run(world, world.settled)


def only(world, *sides):
    """Cut all links but those within one of the sides."""
    for a, b in world._pairs():
        world.link(a, b, up=any({a, b} <= set(side) for side in sides))


def leader_and_others(world):
    first = leader(world)
    return first, *(founder for founder in world.founders if founder != first)


def two_changes_at_once():
    with group(5) as world:
        a, b, _, d, e = leader_and_others(world)
        wait(world)
        only(world, (a, b))
        world.change(a, d, add=False)
        world.change(a, e, add=False)
        world.members[a].submit(1)
        wait(world, 5)


def changes_of_two_terms():
    """Each leader removes another voter of four, and reaches a majority of its own three."""
    with group(4) as world:
        a, c, *others = leader_and_others(world)
        only(world, (a, *others))
        world.members[a].submit(2)  # so that c is not elected
        wait(world)
        only(world, (c, *others))
        assert world.change(a, c, add=False) == ""

        def elected():
            return next((name for name in others if world.members[name].raft._isLeader()), None)

        while not elected():
            world.step(submit=False, faults=False)
        b = elected()
        only(world, (b, c))
        wait(world, 8)
        world.change(b, a, add=False)
        world.members[b].submit(1)
        wait(world, 3)


def a_newcomer_that_never_starts():
    with group(1) as world:
        world.crash("c2", power=False)
        assert world.change("c1", "c2", add=True) == ""
        wait(world)
        world.members["c1"].submit(1)
        run(world, lambda: world.members["c1"].applied == [1])
        assert world.change("c1", "c3", add=True) == "one-at-a-time"
        change(world, "c2", add=False)
        assert list(members(world, "c1").seats) == ["c1"]


def the_wrong_one_is_removed():
    with group(3) as world:
        a, b, c = leader_and_others(world)
        world.crash(b, power=True)
        wait(world)
        assert world.change(a, c, add=False) == "would-lose-quorum"
        change(world, b, add=False)


def the_leader_dies_when_only_the_leaving_one_has_heard():
    with group(4) as world:
        a, b, _, _ = leader_and_others(world)
        wait(world)
        only(world, (a, b))
        assert world.change(a, b, add=False) == ""
        wait(world, 5)
        world.crash(a, power=True)
        only(world, world.names)
        run(world, lambda: leader(world))


def a_sleeper_knows_nobody_of_today():
    with group(3, compact_entries=4) as world:
        world.crash("c3", power=True)
        for name, add in (("c4", True), ("c5", True), ("c1", False), ("c2", False)):
            change(world, name, add=add)
        for name in ("c1", "c2"):
            world.crash(name, power=True)
        world.restart("c3")
        run(world, lambda: members(world, "c3").having("voter") == ["c3", "c4", "c5"])


def one_becomes_three_others_and_all_start_again_from_snapshots():
    with group(1, compact_entries=4) as world:
        for name, add in (("c2", True), ("c3", True), ("c1", False), ("c4", True)):
            change(world, name, add=add)
        assert world.members["c1"].raft.membership.role == "leaving"
        for number in range(10):
            world.members[leader(world)].submit(number)
            wait(world, 3)
        for name in world.names:
            world.crash(name, power=True)
        world.heal(without=None)
        run(world, lambda: leader(world) and world.settled())
        assert members(world, leader(world)).having("voter") == ["c2", "c3", "c4"]
        assert world.members[leader(world)].applied == list(range(10))


def a_change_is_cut_off():
    with group(3) as world:
        a, b, c = leader_and_others(world)
        wait(world)
        only(world, (b, c))
        assert world.change(a, "c4", add=True) == ""
        run(world, lambda: leader(world) in {b, c})
        only(world, world.names)
        run(world, lambda: members(world, a).version == 0)


def vote_at_once(self, name, seat, append=Membership._append):
    append(self, name, Seat() if seat and seat.role == "joining" else seat)


def never_go_back(self, follow=Membership.follow):
    before = self.current
    follow(self)
    self.current = max(self.current, before, key=lambda config: config.version)


RULES = "coordinator.runtime.raft.membership.Membership."
STORIES = {
    two_changes_at_once: (f"{RULES}_may_change", lambda self: self._raft.leads),
    changes_of_two_terms: (f"{RULES}_may_change", lambda self: self.is_committed and self._raft._isLeader()),
    a_newcomer_that_never_starts: (f"{RULES}_append", vote_at_once),
    the_wrong_one_is_removed: (f"{RULES}_keeps_up", lambda _self, _name: True),
    the_leader_dies_when_only_the_leaving_one_has_heard: (
        f"{RULES}_listeners",
        lambda self: set(self.peers) - set(self.current.having("voter")),
    ),
    a_sleeper_knows_nobody_of_today: (f"{RULES}admits", lambda self, name, _version: name in self.peers),
    one_becomes_three_others_and_all_start_again_from_snapshots: (
        "coordinator.runtime.raft.snapshot_file.newest_in",
        lambda _entries: None,
    ),
    a_change_is_cut_off: (f"{RULES}follow", never_go_back),
}


@pytest.mark.parametrize("story", STORIES)
def test_each_scenario_passes_only_with_its_rule_enabled(story, monkeypatch):
    story()
    monkeypatch.setattr(*STORIES[story])
    with pytest.raises(AssertionError) as failure:
        story()
    if story in {two_changes_at_once, changes_of_two_terms}:
        assert "could be elected without the committed entry" in str(failure.value)


def test_random_schedules_find_a_newcomer_that_counts_too_early(monkeypatch):
    monkeypatch.setattr(f"{RULES}_keeps_up", lambda _self, _name: True)
    found = (text for seed in range(10) for text in run_schedule(seed, KINDS["changes-from-one"]).violations)
    assert any("counts before it has caught up" in text for text in found)


def test_changes_that_are_invalid_are_refused():
    with group(1) as world:
        assert world.change("c1", "c1", add=False) == "last-coordinator"
        change(world, "c2", add=True)
        assert world.change("c2", "c3", add=True) == "not-leader"
        assert world.change("c1", "c2", add=True) == ""
        for name, seat in (("c2", Seat(raft="x", http="y")), ("c3", Seat(raft="c2", http="y"))):
            with pytest.raises(Refused, match="c2") as refusal:
                world.members["c1"].raft.membership.add(name, seat)
            assert refusal.value.code == "exists"
        assert pinned.log_of(world.members["c1"].raft)[-1][1] == world.members["c1"].raft.raftCommitIndex


def test_settings_cannot_change_a_group_and_do_not_matter_once_the_log_has():
    with group(3) as world:
        world.crash("c1", power=True)
        world.founders = ["c1", "c2", "c3", "c4"]
        with pytest.raises(StoreError, match="cleancut coordinators add"):
            world.restart("c1")
        world.founders.pop()
        world.restart("c1")
        change(world, "c4", add=True)
        world.crash("c1", power=True)
        world.founders = ["c1"]
        world.restart("c1")
        assert members(world, "c1").having("voter") == ["c1", "c2", "c3", "c4"]


def test_the_pieces_of_a_snapshot_commit_none_of_a_deposed_leaders_own_entries(monkeypatch):
    """A partitioned leader appends entries that never commit, while the others commit different ones and compact their
    log.

    It catches up through a snapshot in many pieces. Between them it must not apply its own stale entries.
    """
    monkeypatch.setattr("coordinator.runtime.raft.snapshot_file.PIECE_BYTES", 100)
    with group(3) as world:
        a, b, c = leader_and_others(world)
        only(world, (b, c))
        for number in range(100, 110):
            world.members[a].submit(number)
        run(world, lambda: leader(world) in {b, c})
        new = world.members[leader(world)]
        for number in range(200, 205):
            new.submit(number)
        wait(world, 5)
        new.raft.forceLogCompaction()
        wait(world, 3)
        only(world, world.names)
        for _ in range(20):  # It ticks after each message.
            world.now += 0.02
            for name in (b, c):
                world._run(name, None)
            for (source, target), queue in world._queues.items():
                while queue:
                    world._run(target, (source, queue.popleft()))
                    world._run(target, None)
                    world.check()
        assert world.members[a].applied == new.applied == list(range(200, 205))
