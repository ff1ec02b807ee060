"""If a source and a handler disagree about batches, the dead letter says so."""

from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, handler
from cleancut.streams import Batch, MemorySource
from cleancut.testing import Cluster


@dataclass
class Order:
    cents: int


class TakesOne(Agent, kind="account"):
    @handler
    def on_order(self, ctx: Context, order: Order) -> None:
        pass


class TakesBatches(Agent, kind="account"):
    @handler
    def on_orders(self, ctx: Context, orders: Batch[Order]) -> None:
        pass


@pytest.mark.parametrize(
    ("account", "batch", "remedy"),
    [
        (TakesOne, True, "annotate the handler's message as Batch[Order]"),
        (TakesBatches, False, "a handler for Batch[Order] needs a source with batch=True"),
    ],
)
async def test_the_dead_letter_names_the_remedy(account, batch, remedy, caplog):
    orders = MemorySource("orders", route=lambda record: ("account/ann", Order(int(record.value))), batch=batch)
    async with Cluster(hosts=[account], sources=[orders]) as cluster:
        orders.append(b"500")
        await cluster.wait_quiet()
        assert len(cluster.dead_letters) == 1
    assert remedy in caplog.text
