"""Shares are even, and the releases that lead to them are batched."""

from random import Random

import pytest

from coordinator.leader.context import LeaderContext
from coordinator.leader.rebalancing import Rebalancing
from coordinator.ledger import Ledger, TopologyRecord, encode_command
from coordinator.ledger.commands import ReleaseNote
from protocol.limits import COMMAND_BYTES_MAX, HOSTED_KINDS_MAX, LEASE_NS, REBALANCE_WAIT_NS
from protocol.members import Member
from protocol.shards import SHARDS, EvenShares, Shards

ALL = Shards.all_of(["c"])


def members_with(counts):
    return tuple(
        Member(id=f"h{number}", session=number, hosts=("c",), shards=ALL.first("c", count))
        for number, count in enumerate(counts, 1)
    )


def shares_of(counts):
    members = members_with(counts)
    shares = EvenShares(members)
    return [shares.share(member.id, "c") for member in members]


@pytest.mark.parametrize("hosts", [1, 2, 16, 32, 100, 999, 1024])
def test_a_join_moves_only_the_share_of_the_new_host(hosts):
    before = shares_of([0] * hosts)
    Random(hosts).shuffle(before)
    after = shares_of([0, *before])
    assert sum(after) == SHARDS
    assert max(after) - min(after) <= 1
    assert after[0] == SHARDS // (hosts + 1)
    assert all(new <= old for new, old in zip(after[1:], before, strict=True))


@pytest.mark.parametrize("seed", range(5))
def test_shares_stay_the_same_while_shards_move_towards_them(seed):
    random = Random(seed)
    counts = [random.choice((0, 92, 93, 94, 95)) for _ in range(11)]
    shares = shares_of(counts)
    for index in random.sample(range(11), 11):
        counts[index] = shares[index]
        assert shares_of(counts) == shares


class Join:
    """A fourth host has joined three others."""

    def __init__(self):
        self.context = LeaderContext(Ledger("shop"), client="c1.1", lease_ns=LEASE_NS)
        self.topology = TopologyRecord(version=1, members=members_with([342, 341, 341, 0]))
        self.context.ledger.state.topology = self.topology
        self.rebalancing = Rebalancing(self.context)

    def entries(self, *asking, now=0, shards=ALL):
        for session in asking:
            self.rebalancing.requested(ReleaseNote(session=session, shards=shards, shared_ledger=True), now)
        self.rebalancing.reconcile(now)
        commands = [effect.command for effect in self.context.take_effects()]
        assert all(len(encode_command(command, at=0)) <= COMMAND_BYTES_MAX for command in commands)
        return [[note.session for note in command.releases] for command in commands]


def test_one_entry_follows_the_last_request():
    join = Join()
    assert join.entries(3, 1) == []
    assert join.entries(2) == [[1, 2, 3]]


def test_a_busy_host_delays_the_others_only_briefly_even_if_the_topology_changes():
    join = Join()
    assert join.entries(1, 2) == []
    join.topology.version += 1
    assert join.entries(1, now=REBALANCE_WAIT_NS - 1) == []
    assert join.entries(now=REBALANCE_WAIT_NS) == [[1]]


def test_a_batch_that_exceeds_an_entry_is_split():
    shards = Shards.all_of(f"kind-{number}" for number in range(HOSTED_KINDS_MAX))
    assert Join().entries(1, 2, 3, shards=shards) == [[1, 2], [3]]
