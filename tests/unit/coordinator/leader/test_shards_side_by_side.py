"""Workers load the shards of a lost one side by side, but only after the first has taken the messages that go with no
shard.
"""

import pytest

from coordinator.leader.context import LeaderContext
from coordinator.leader.handovers import Handovers
from coordinator.ledger import Ledger, ParticipantRecord, TopologyRecord
from coordinator.ledger.records import MEMBER
from protocol.epochs.suspension import SuspendedPart
from protocol.limits import LEASE_NS
from protocol.shards import SHARDS, Shards


@pytest.mark.parametrize("in_database", [True, False])
def test_the_first_member_loads_alone_and_no_shard_is_assigned_twice(in_database):
    ledger = Ledger("shop")
    context = LeaderContext(ledger, client="c1.1", lease_ns=LEASE_NS, in_database=in_database)
    state = ledger.state
    for n in range(1, 5):
        ledger.participants.begin_session(
            ParticipantRecord(id=f"p{n}", session=n, boot_id="b", state=MEMBER, hosts=("cart",))
        )
        context.leases.attach(f"p{n}", n, n, 0)
    state.topology = TopologyRecord(version=1, members=ledger.participants.wanted_members())
    part = SuspendedPart(
        participant="lost", session=9, epoch=1, started_at=0, snapshot="s", agents=(), shards=Shards.all_of(["cart"])
    )
    state.suspended = (part,)
    handovers = Handovers(context)

    def orders():
        handovers.replan()
        handovers.reconcile(0)
        return [effect.message for effect in context.take_effects()]

    (first,) = orders()
    assert orders() == []
    state.suspended = (part.without((), first.shards),)
    state.participants["p1"].shards = first.shards
    handovers.ended(first.session)
    others = orders()
    assert len(others) == 3
    assert orders() == []
    assert Shards.union(command.shards for command in (first, *others)).count("cart") == SHARDS
    handovers.ended(others[-1].session)
    assert [command.shards for command in orders()] == [others[-1].shards]
