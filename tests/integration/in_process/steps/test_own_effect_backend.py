"""An effect ledger that a user has written needs only the members of `EffectBackend`."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, EffectBackend, handler, value
from cleancut.testing import Cluster
from participant.effects.backend import MemoryEffects

DEMANDED = {name for name in vars(EffectBackend) if not name.startswith("_")} | {"shared"}


class Bare:
    def __init__(self, members):
        whole = MemoryEffects()
        vars(self).update({name: getattr(whole, name) for name in members})


@dataclass(frozen=True)
class Order:
    cents: int


class Shop(Agent, kind="shop"):
    receipts = value(list[int], default=[])

    def __init__(self, name, bank):
        super().__init__(name)
        self.bank = bank

    async def charge(self, cents: int) -> int:
        self.bank.append(cents)
        return len(self.bank)

    @handler
    async def on_order(self, ctx, order: Order):
        self.receipts.append(await ctx.step(self.charge, order.cents))


@pytest.mark.parametrize("members", [DEMANDED, DEMANDED - {"place"}], ids=["whole", "without place"])
async def test_a_step_is_done_once_over_a_rollback(members, tmp_path):
    bank = []
    cluster = Cluster(Shop("main", bank), local=str(tmp_path))
    cluster.effects = Bare(members)
    async with cluster:
        before = await cluster.epoch()
        await cluster.send("shop/main", Order(5))
        await cluster.idle()
        await cluster.restore(before)
        await cluster.idle()
        await cluster.epoch()
        assert bank == [5]
        assert list(cluster["shop/main"].receipts) == [1]
        assert cluster.statistics()["steps_replayed"] == 1
