"""Agents that are saved with cloudpickle run in `simulate` and in a test `Cluster`, whose epochs can read them."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, handler, keyed, simulate, value
from cleancut.testing import Cluster
from participant.agents.messaging.messages import MessageRegistry
from participant.rules.cut import EpochView
from protocol.offline.reader import Opaque

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(120)]


class Purse:
    def __init__(self):
        self.coins = 100


@dataclass
class Pass:
    coins: int
    hops: int


def forward(agent, ctx, message):
    """Return the change of the agent's coins."""
    if not message.hops:
        return message.coins
    ctx.send(f"{agent.kind}/{'bob' if agent.name == 'ann' else 'ann'}", Pass(7, message.hops - 1))
    return message.coins - 7


class WithFields(Agent, kind="fields", serializer="cloudpickle"):
    purse = value(Purse, default=Purse())
    by_hop = keyed(int, Purse)

    @handler
    async def on_pass(self, ctx: Context, message: Pass):
        await ctx.sleep(0.3)
        self.purse.coins += forward(self, ctx, message)
        self.by_hop[message.hops] = Purse()


class Wrapper(Agent, kind="wrapper", serializer="cloudpickle"):
    def __init__(self, name):
        super().__init__(name)
        self.purse = Purse()

    def capture(self):
        return self.purse

    def restore(self, state):
        self.purse = state

    @handler
    def on_pass(self, ctx: Context, message: Pass):
        self.purse.coins += forward(self, ctx, message)


def coins(cut):
    purses = [part for agent in cut.agents() for part in cut.state(agent).values() if isinstance(part, Purse)]
    return sum(purse.coins for purse in purses) + sum(message.coins for message in cut.messages())


def run(kind, total):
    return simulate(
        lambda: [kind("ann"), kind("bob")],
        start=[(f"{kind.kind}/ann", Pass(0, hops=9))],
        invariant=lambda cut: coins(cut) == total,
        faults=["crash"],
        seeds=range(3),
    )


@pytest.mark.parametrize("kind", [WithFields, Wrapper])
def test_an_invariant_reads_pickled_state_under_crashes(kind):
    assert run(kind, total=200).cuts


def test_a_broken_invariant_over_pickled_state_is_reproducible(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))
    with pytest.raises(AssertionError, match="the invariant is broken") as failure:
        run(Wrapper, total=201)
    assert "NOT REPRODUCIBLE" not in str(failure.value)


async def test_only_the_epochs_of_a_test_unpickle():
    async with Cluster([WithFields("ann")]) as cluster:
        await cluster.call("fields/ann", Pass(5, hops=0))
        epoch = await cluster.epoch()
        state = epoch.state("fields/ann")
        assert (state["purse"].coins, state["by_hop"][0].coins) == (105, 100)
        as_in_a_rule = EpochView(cluster.store, epoch.manifest, MessageRegistry(()))
        assert isinstance(as_in_a_rule.state("fields/ann")["purse"], Opaque)
