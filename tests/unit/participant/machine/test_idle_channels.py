"""Deferred markers on participants' machines. The test plays the leader."""

from __future__ import annotations

import random

import pytest

from participant.machine.events import LocalFailed
from protocol.channels.items import KIND_MARKER, KIND_MESSAGE, split_items
from protocol.control.messages import AwaitMarkers, EpochProgress, Registered, StartEpoch
from protocol.snapshot.idle_channels import MarkedChannels
from tests.unit.participant.machine.machine_world import World


def start(world: World, epoch: int, names: str = "", *, defer: bool = True) -> None:
    for name in names or world.nodes:
        world[name].control(
            StartEpoch, incarnation=1, epoch=epoch, topology=world.version, deadline_ns=10**12, defer_markers=defer
        )


def answer(world: World, epoch: int, names: str = "") -> None:
    marked = MarkedChannels(world.nodes)
    for name, part in world.nodes.items():
        for progress in part.sent_controls(EpochProgress):
            if progress.epoch == epoch:
                marked.report(name, progress.marked)
    for name in names or world.nodes:
        world[name].control(AwaitMarkers, epoch=epoch, sources=tuple(marked.awaited(name)))


def on_the_way(world: World) -> list[tuple[str, int]]:
    world.flush()
    return [
        (source + frame.target, item[0])
        for source, frame in world.network
        for item in split_items(frame.body, frame.count)
    ]


def test_only_a_channel_in_use_gets_a_marker() -> None:
    world = World("abc")
    world["c"].pay("a", 1)
    world.run()
    world["a"].pay("b", 5)
    start(world, 1)
    answer(world, 1)
    assert on_the_way(world) == [("ab", KIND_MESSAGE), ("ab", KIND_MARKER)]
    assert [name for name, part in world.nodes.items() if 1 in part.channels] == ["a", "c"]
    world.run()
    assert world.check(1, total=300) == 5
    world.commit(1)
    world["c"].pay("a", 1)
    assert on_the_way(world) == [("ca", KIND_MESSAGE)]


def test_a_message_after_the_cut_makes_its_receiver_record_first() -> None:
    world = World("ab")
    start(world, 1, "a")
    world["a"].pay("b", 5)
    world.run()
    assert world["b"].recorded[1][1] == 100
    assert world["b"].balance == 105


def test_an_idle_channel_keeps_what_came_between_the_two_cuts() -> None:
    world = World("ab")
    start(world, 1, "b")
    world["a"].pay("b", 5)
    world.run()
    start(world, 1, "a")
    assert not on_the_way(world)
    answer(world, 1)
    assert world.check(1, total=200) == 5


def test_a_deferred_marker_is_still_sent_after_its_sender_fails_the_epoch() -> None:
    world = World("ab")
    start(world, 1)
    answer(world, 1, "a")
    world.run()
    world["a"].step(LocalFailed(epoch=1, phase="deadline", cause="no news"))
    world["a"].pay("b", 5)
    world.run()
    answer(world, 1, "b")
    assert world.check(1, total=200) == 0


def test_an_epoch_completes_under_a_next_leader_that_does_not_know_the_rule() -> None:
    world = World("abc")
    start(world, 1)
    answer(world, 1, "a")
    for part in world.nodes.values():
        part.control(Registered, term=2, incarnation=1, lease_ns=1)
    world.run()
    assert world.check(1, total=300) == 0


def test_start_command_after_a_marker_can_still_request_all_markers() -> None:
    world = World("ab")
    start(world, 1)
    answer(world, 1)
    world.commit(1)
    start(world, 2, "a", defer=False)
    world.run()
    assert 2 not in world["a"].channels
    start(world, 2, "b", defer=False)
    world.run()
    assert world.check(2, total=200) == 0


def test_a_channel_that_has_not_moved_is_not_described_again() -> None:
    world = World("abc")
    for epoch in (1, 2):
        world["a"].pay("b", 1)
        world.run()
        start(world, epoch)
        answer(world, epoch)
        world.commit(epoch)
    sent = zip(*(world["a"].recorded[epoch][0].outgoing for epoch in (1, 2)), strict=True)
    received = zip(*(world["b"].channels[epoch].channels for epoch in (1, 2)), strict=True)
    assert [old is new for old, new in (*sent, *received)] == [False, True, False, True]


@pytest.mark.parametrize("seed", range(20))
def test_the_cut_is_bit_for_bit_that_with_all_markers(seed: int) -> None:
    cuts = []
    for defer in (False, True):
        world = World("abcd")
        dice = random.Random(seed)
        for step in range(16):
            if step == 10:
                start(world, 1, defer=defer)
            source, target = dice.sample("abcd", 2)
            world[source].pay(target, 1 + step)
            if dice.random() < 0.3:
                world.run()
        answer(world, 1)
        world.run()
        cuts.append(
            [(part.recorded[1][0].outgoing, part.recorded[1][1], part.channels) for part in world.nodes.values()]
        )
    assert cuts[0] == cuts[1]


def test_overlapping_epochs_are_consistent_over_a_network_that_loses_and_reorders() -> None:
    for seed in range(150):
        world = World("abc", max_concurrent_epochs=3)
        dice = random.Random(seed)
        ordered = dict.fromkeys("abc", 0)
        for _ in range(70):
            (name, other) = dice.sample("abc", 2)
            what = dice.randrange(12)
            if what < 2:
                world[name].pay(other, dice.randint(1, 9))
            elif what < 4 and ordered[name] < 3:
                ordered[name] += 1
                start(world, ordered[name], name)
            elif what < 7:
                answer(world, dice.randint(1, 3), name)
            elif what == 7 and world.network:
                world.network.pop()
            else:
                world.flush()
                dice.shuffle(world.network)
                world.deliver(dice.randint(0, len(world.network)))
                world.advance_time(100)
        for epoch in (1, 2, 3):
            start(world, epoch)
            answer(world, epoch)
        for one, other in ("ab", "ac", "bc"):
            world.reconnect(one, other)
        world.run()
        for epoch in (1, 2, 3):
            world.check(epoch, total=300)
