"""Sets of shards, and which shard an agent is in."""

from collections import Counter

import msgspec
import pytest

from protocol.shards import NO_SHARDS, SHARDS, Shards, shard_of


def test_shard_assignment_is_stable_for_stored_epochs():
    assert [shard_of(agent) for agent in ("customer/ann@example.com", "customer/1", "chat/安")] == [635, 982, 510]


@pytest.mark.parametrize("count", [40, 4000])
def test_sequential_names_spread_over_four_hosts(count):
    hosts = Counter(shard_of(f"customer/{number}") * 4 // SHARDS for number in range(count))
    assert min(hosts[host] for host in range(4)) >= count / 4 - count**0.5


def test_declared_agent_is_in_no_subset_of_shards():
    every = Shards.all_of(["a"]).naming(["a/named", "b/other"])
    some = every.first("a", 300)
    assert every.named == ("a/named",)
    assert some | (every - some) == every
    assert some & (every - some) == NO_SHARDS
    assert [sum(agent in part for part in (some, every - some)) for agent in ("a/named", "a/x", "b/x")] == [0, 1, 0]


@pytest.mark.parametrize("mask", ["", "0", "-1", "xyz", "f" * 257])
def test_an_invalid_shard_set_is_not_decoded(mask):
    with pytest.raises(msgspec.ValidationError):
        msgspec.convert({"masks": [["a", mask]]}, Shards)
