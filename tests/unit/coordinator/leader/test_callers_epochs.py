"""The epoch that a caller waits for skips the pause, within bounds for the agents and the store."""

import pytest

from coordinator.leader import collector
from coordinator.leader.events import EpochTriggered
from coordinator.policy import PolicySettings, earliest_for_caller
from protocol.control.messages import CALLER_WAITS, EpochRequested
from tests.support.fakes.coordinator_world import MANUAL, MS, SECOND, cluster, replace_struct

PAUSED = replace_struct(MANUAL, pause_ns=500 * MS)


def after_one_epoch():
    world = cluster("a", "b", policy=PAUSED)
    world.trigger()
    world.run(until=lambda: world.state_of(1) == "committed")
    return world


def ask(world, reason=CALLER_WAITS, by="a"):
    participant = world.participants[by]
    participant.send(EpochRequested(session=participant.session, reason=reason))


def call_steadily(world, seconds):
    """Returns how many epochs have started."""
    before = world.ledger.state.epoch
    for _ in range(round(seconds * 500)):
        ask(world)
        world.run(0.002)
    return world.ledger.state.epoch - before


def test_a_callers_epoch_skips_the_minimum_pause_but_an_agents_does_not():
    world = after_one_epoch()
    ask(world)
    ask(world, "a later wish does not hide the caller", by="b")
    world.run(0.1)
    assert world.state_of(2) == "committed"
    ask(world, "an agent asks")
    world.run(0.3)
    assert world.ledger.state.epoch == 2
    world.run(0.3)
    assert world.state_of(3) == "committed"


def test_steady_callers_get_at_most_a_hundred_epochs_a_second_and_an_operator_gets_a_turn():
    world = after_one_epoch()
    assert 20 <= call_steadily(world, 1) <= 100
    request = world.ask(EpochTriggered(request="", reason="by hand", patience_ns=SECOND))
    call_steadily(world, 0.1)
    assert world.epoch(world.answers[request]["epoch"]).reason == "by hand"


def test_the_pause_holds_for_callers_while_epochs_fail():
    world = after_one_epoch()
    world.participants["b"].fails = "no room"
    assert call_steadily(world, 1.2) == 3


def test_the_pause_holds_for_callers_once_epochs_pile_up_in_the_store(monkeypatch):
    monkeypatch.setattr(collector, "UNCOLLECTED_MAX", 60)
    world = after_one_epoch()  # nothing collects in this world
    call_steadily(world, 3)
    assert world.ledger.state.epoch > 60
    assert call_steadily(world, 1) <= 2


@pytest.mark.parametrize(
    ("took_ms", "policy_ms", "pause_ms"), [(4, 500, 6), (20, 500, 0), (100, 500, 40), (3000, 500, 500), (5, 1, 1)]
)
def test_the_agents_get_a_longer_pause_after_a_longer_epoch(took_ms, policy_ms, pause_ms):
    ended = SECOND + took_ms * MS
    start = earliest_for_caller(PolicySettings(pause_ns=policy_ms * MS), last_started=SECOND, last_ended=ended)
    assert start - ended == pause_ms * MS
