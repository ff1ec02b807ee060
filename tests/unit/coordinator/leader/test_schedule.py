"""The policies `event` and `adaptive` at the leader."""

import math

import pytest
from msgspec.structs import replace

from coordinator.leader.adaptive import choose_interval, daly
from coordinator.policy import PolicySettings
from protocol.control.messages import Activity
from protocol.errors import ConfigError
from tests.support.fakes.coordinator_world import SECOND, cluster

EVENT = PolicySettings(kind="event", interval_ns=5 * SECOND, pause_ns=0)
ADAPTIVE = PolicySettings(kind="adaptive", pause_ns=0)


def exact(cost, mtbf):
    """The root of exp((t + cost) / mtbf) * (1 - t / mtbf) = 1, by bisection."""
    low = 0
    high = mtbf
    for _ in range(80):
        middle = (low + high) / 2
        low, high = (middle, high) if math.exp((middle + cost) / mtbf) * (1 - middle / mtbf) > 1 else (low, middle)
    return low


def time_per_work(interval, cost, mtbf):
    return mtbf * math.expm1((interval + cost) / mtbf) / interval


@pytest.mark.parametrize("share", [1e-7, 1e-5, 1e-3, 0.01, 0.1, 0.5, 1, 1.99, 2, 5])
def test_dalys_interval_costs_within_a_quarter_of_a_percent_of_the_exact_optimum(share):
    cost = share * 3600
    mtbf = 3600
    best = exact(cost, mtbf)
    assert time_per_work(daly(cost, mtbf), cost, mtbf) == pytest.approx(time_per_work(best, cost, mtbf), rel=0.0025)
    assert daly(cost, mtbf) == pytest.approx(best, rel=0.01 if share <= 0.5 else 0.07)


@pytest.mark.parametrize(
    ("cost", "mtbf", "seconds", "why"),
    [
        (None, None, 1, "no epoch has been measured"),
        (0.2, None, 20, "0.2 s, which is 1 % of 20 s"),
        (0.2, 86_400, 20, "1 %"),
        (2, 600, exact(2, 600) + 2, "a rollback every 600 s"),
        (0.001, None, 1, "minimum"),
        (30, None, 300, "maximum"),
    ],
)
def test_the_interval_and_its_reason(cost, mtbf, seconds, why):
    chosen = choose_interval(ADAPTIVE, cost_ns=cost and int(cost * SECOND), mtbf_ns=mtbf and mtbf * SECOND)
    assert chosen.ns / SECOND == pytest.approx(seconds, rel=0.001)
    assert why in chosen.why


def test_common_setting_formats_are_accepted():
    assert PolicySettings.from_document({"overhead_percent": "0.5 %"}).overhead_percent == 0.5
    with pytest.raises(ConfigError, match="more than max_interval_ms"):
        PolicySettings.from_document({"min_interval_ms": "10m"})


def tell(world, name, **what):
    participant = world.participants[name]
    participant.send(Activity(session=participant.session, **{"epoch": 1, "changed": False, **what}))


def at_rest(policy):
    world = cluster("a", "b", policy=policy)
    world.run(until=lambda: world.state_of(1) == "committed")
    tell(world, "a")
    tell(world, "b")
    world.run(30)
    assert world.ledger.state.epoch == 1
    return world


@pytest.mark.parametrize("policy", [EVENT, ADAPTIVE])
@pytest.mark.parametrize(
    "news",
    [
        lambda world: tell(world, "b", changed=True),
        lambda world: tell(world, "b", epoch=0),
        lambda world: world.add("c"),
        lambda world: world.set_policy(replace(EVENT, kind="periodic")),
        lambda world: (world.kill(world.coordinators[0]), world.elect(world.coordinators[1])),
    ],
)
def test_epochs_continue_unless_every_member_says_that_nothing_has_changed(policy, news):
    world = at_rest(policy)
    news(world)
    world.run(6)
    assert world.state_of(2) == "committed"


def test_a_limit_starts_one_epoch_before_the_interval_is_over():
    world = cluster("a", "b", policy=replace(EVENT, max_concurrent=2))
    world.run(until=lambda: world.state_of(1) == "committed")
    tell(world, "b", changed=True, due="outputs wait")
    world.run(1)
    assert world.ledger.state.epoch == 2
    assert world.epoch(2).reason == "event: outputs wait at b"


def test_the_interval_follows_the_measured_cost_and_a_crash_shortens_it():
    world = cluster("a", "b", policy=replace(ADAPTIVE, overhead_percent=0.01))
    world.run(until=lambda: world.state_of(1) == "committed")
    cost = world.epoch(1).took_ns
    schedule = world.leader.machine.schedule
    assert schedule.interval().ns == 10_000 * cost
    world.kill_participant("a")
    world.revive("a")
    world.run(until=lambda: world.ledger.state.incarnation == 2)
    assert schedule.interval().ns == pytest.approx(exact(cost, 600 * SECOND) + cost, rel=0.001)


def test_an_epoch_that_aborts_is_taken_again_although_nothing_has_changed_since_its_cut():
    world = at_rest(EVENT)
    world.participants["b"].fails = "the disk is full"
    tell(world, "a", changed=True)
    world.run(until=lambda: world.state_of(2) == "aborted")
    world.participants["b"].fails = ""
    tell(world, "a", epoch=2)
    tell(world, "b", epoch=2)
    world.run(6)
    assert world.state_of(3) == "committed"
