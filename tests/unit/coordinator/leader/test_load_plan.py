"""Measuring load, planning swaps, and the policy that decides when to make them."""

from collections import Counter
from random import Random

import pytest

from coordinator.leader.load_balancer import AutoRebalance
from coordinator.leader.load_plan import HostLoad, loads_after, plan_moves
from coordinator.ledger.commands import ReserveCommand, command_bytes
from protocol.control.load import REPORT_NS, LoadMeter
from protocol.limits import COMMAND_BYTES_MAX
from protocol.members import Member
from protocol.shards import NO_SHARDS, SHARDS, EvenShares, Shards, shard_of

EVEN = {number: f"h{number % 8}" for number in range(SHARDS)}


def hosts_with(loads, placement=EVEN):
    shards = {host: {} for host in placement.values()}
    for number, host in placement.items():
        shards[host]["chat", number] = loads[number]
    return {host: HostLoad(sum(own.values()), own) for host, own in shards.items()}


def skewed(host):
    """Loads by shard, of which one host has half."""
    return [7 if number % 8 == host else 1 for number in range(SHARDS)]


def skew_of(loads):
    return max(loads.values()) * len(loads) / sum(loads.values())


def test_a_plan_evens_out_the_load_and_keeps_the_shares():
    hosts = hosts_with(skewed(0))
    moves = plan_moves(hosts)
    assert skew_of(loads_after(hosts, moves)) <= 1.1
    assert Counter(move.source for move in moves) == Counter(move.target for move in moves)
    assert len({move.shard for move in moves}) == len(moves)


@pytest.mark.parametrize("loads", [[0] * SHARDS, [1] * SHARDS, [9] + [0] * SHARDS], ids=["idle", "even", "one-agent"])
def test_nothing_moves_without_a_gain(loads):
    assert plan_moves(hosts_with(loads)) == []


def test_a_shard_moves_only_to_a_host_of_its_kind():
    hosts = {"a": HostLoad(2, {("chat", 0): 1, ("chat", 1): 1}), "b": HostLoad(0, {("cart", 0): 0})}
    assert plan_moves(hosts) == []


def test_a_plan_for_a_wide_cluster_fits_one_ledger_entry():
    kind = "k" * 63
    hosts = {f"h{number}": HostLoad(0, {(kind, SHARDS - number): 0}) for number in range(1, 200)}
    hosts["busy"] = HostLoad(200, {(kind, number): 1 for number in range(200)})
    moves = plan_moves(hosts)
    reservations = tuple((10**9, Shards.all_of([kind])) for _ in {move.target for move in moves})
    assert moves
    assert command_bytes(ReserveCommand(topology=1, reservations=reservations)) < COMMAND_BYTES_MAX - 256


@pytest.mark.parametrize("seed", range(3))
def test_the_policy_corrects_a_noisy_skew_once(seed):
    random = Random(seed)
    placement = dict(EVEN)
    policy = AutoRebalance()
    minutes_with_moves = []
    for minute in range(30):
        turns = Counter(random.choices(range(SHARDS), skewed(0), k=10_000))
        if moves := policy.observe(hosts_with(turns, placement)):
            minutes_with_moves.append(minute)
            placement.update((move.shard[1], move.target) for move in moves)
            policy = AutoRebalance()
    assert minutes_with_moves == [2]
    assert skew_of(loads_after(hosts_with(skewed(0), placement), ())) <= 1.25


def test_the_policy_ignores_bursts_sparse_turns_and_light_load():
    random = Random(0)
    bursts = (skewed(minute // 2 % 8) for minute in range(8))
    sparse = (Counter(random.choices(range(SHARDS), k=40)) for _ in range(60))
    light = [[load / 100_000 for load in skewed(0)]] * 5
    policy = AutoRebalance()
    assert not any(policy.observe(hosts_with(loads)) for loads in (*bursts, *sparse, *light))


def test_a_report_covers_the_last_minute_of_the_current_shards():
    meter = LoadMeter()
    held = Shards.all_of(["chat"])
    assert meter.poll(held, 0) is None
    meter.counter("chat/ann", on_demand=True).ns += REPORT_NS
    meter.counter("desk/main", on_demand=False).ns += 2 * REPORT_NS
    reports = [meter.poll(held, period * REPORT_NS) for period in range(1, 8)]
    assert reports[0].shards == ((("chat", shard_of("chat/ann")), 1),)
    assert [report.total for report in reports] == [3, 1.5, 1, 0.75, 0.6, 0.5, 0]
    meter.counter("chat/ann", on_demand=True).ns += REPORT_NS
    assert meter.poll(NO_SHARDS, 8 * REPORT_NS) is None
    assert meter.poll(NO_SHARDS, 9 * REPORT_NS).total == 0


def test_a_drained_host_has_a_share_only_while_there_is_no_other():
    drained = Member(id="a", session=1, hosts=("cart", "chat"), cordoned=True)
    shares = EvenShares([drained, Member(id="b", session=2, hosts=("chat",))])
    assert shares.share("a", "cart") == SHARDS
    assert shares.share("a", "chat") == 0
