"""`simulate` with agents on demand."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from participant import Agent, BlockingContext, Context, handler, value
from protocol.errors import ConfigError
from simulations import simulate


@pytest.fixture(autouse=True)
def _replay_files(tmp_path, monkeypatch):
    monkeypatch.setenv("SIM_DIR", str(tmp_path))


@dataclass(frozen=True)
class Coins:
    count: int


@dataclass(frozen=True)
class Price:
    pass


async def think() -> None:
    await asyncio.sleep(0.1)


class Pricer(Agent, kind="pricer"):
    @handler(blocking=True)
    def on_price(self, ctx: BlockingContext, price: Price) -> int:
        return 1


class Customer(Agent, kind="customer"):
    coins = value(int, default=0)
    never_set = value(str)

    @handler
    async def on_coins(self, ctx: Context, coins: Coins) -> None:
        await ctx.step(think, repeatable=True)
        self.keep(await ctx.call("pricer/main", Price(), timeout=None))
        if coins.count > 1:
            ctx.send(f"customer/{coins.count % 11}@example.com", Coins(coins.count - 1))

    def keep(self, count):
        self.coins += count


class Forgetful(Customer, kind="customer"):
    _unsaved = 0

    def keep(self, count):
        self._unsaved += count
        self.coins = self._unsaved


class Stuck(Agent, kind="customer"):
    @handler
    async def on_coins(self, ctx: Context, coins: Coins) -> None:
        await asyncio.Event().wait()


def conserved(cut):
    assert all(agent.startswith(("customer/", "pricer/")) for agent in cut.agents())
    return cut.total(lambda _, state: state.get("coins", 0), lambda message: getattr(message, "count", 0)) == 65


def run(customer, **more):
    start = [("customer/ann", Coins(60)), ("customer/bob", Coins(5))]
    return simulate(lambda: [Pricer("main")], hosts=[customer], start=start, invariant=conserved, **more)


def test_on_demand_agents_keep_their_coins_through_sleep_moves_and_crashes():
    found = run(Customer, seeds=[5, 10, 21, 27])
    happened = sum((Counter(outcome.probes) + Counter(outcome.fired) for outcome in found.outcomes), Counter())
    assert found.cuts > 10
    assert {"sleep.woken_by_message", "sleep.adopted", "deploy", "crash"} <= set(happened)


def test_an_attribute_that_sleep_loses_is_found():
    with pytest.raises(AssertionError, match="conserved"):
        run(Forgetful, seeds=range(3), faults=[], idle_after="100ms")


def test_a_handler_that_waits_forever_is_reported():
    with pytest.raises(AssertionError, match=r"(?s)customer/ann: Stuck.on_coins.*asyncio.Event"):
        simulate(hosts=[Stuck], start=[("customer/ann", Coins(1))], seeds=[0], faults=[], patience=2)


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        ({"start": [("custmer/ann", Coins(1))]}, r"choose from customer/\*"),
        ({"topology": "ring"}, "requires a full mesh"),
        ({"faults": ["leave"]}, "do not support leave"),
        ({"idle_after": 0}, "idle_after"),
    ],
)
def test_what_cannot_be_simulated_is_refused(wrong, words):
    with pytest.raises(ConfigError, match=words):
        simulate(hosts=[Customer], **wrong)
