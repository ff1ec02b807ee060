"""Only an operator can give the side effect of input that a restore has left out to other input."""

import asyncio
import subprocess
import sys
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, DidNotHappen, Participant, Rejected, handler, value
from tests.support.waiting import until

ANN = "wallet/ann"
PRICE = 100
world: list[str] = []


@dataclass
class Buy:
    seat: str
    asks_hall: bool


@dataclass
class Price:
    pass


@dataclass
class Reserve:
    seat: str


async def act(what: str) -> None:
    world.append(what)


async def charge(cents: int) -> None:
    world.append("charge")


class Hall(Agent, kind="hall"):
    @handler
    def on_price(self, ctx: Context, _: Price) -> int:
        return PRICE

    @handler
    async def on_reserve(self, ctx: Context, reserve: Reserve) -> None:
        await ctx.step(act, f"reserve {reserve.seat}")


class Wallet(Agent, kind="wallet"):
    balance = value(int, default=150)

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> None:
        price = await ctx.call(f"hall/{buy.seat}", Price()) if buy.asks_hall else PRICE
        if price > self.balance:
            raise Rejected("not enough money")
        if buy.asks_hall:
            await ctx.call(f"hall/{buy.seat}", Reserve(buy.seat))
        self.balance -= price
        await ctx.step(charge, price)
        await ctx.step(act, f"ticket {buy.seat}")


async def command(folder, line):
    arguments = [sys.executable, "-m", "cleancut", *line.split(), "--dir", str(folder)]
    await asyncio.to_thread(subprocess.run, arguments, capture_output=True, check=True)


@pytest.mark.parametrize("asks_hall", [False, True])
async def test_a_purchase_that_was_refused_does_not_take_the_charge_of_a_left_out_one(tmp_path, asks_hall):
    world.clear()
    async with Participant(hosts=[Wallet, Hall], folder=tmp_path) as participant:
        team = participant.client
        await command(tmp_path, "epoch trigger --name good")
        await team.call(ANN, Buy("1", asks_hall), token="first")
        with pytest.raises(Rejected):
            await team.call(ANN, Buy("2", asks_hall), token="second")
        before = list(world)

        await command(tmp_path, "epoch restore good --leave-out first --yes")

        async def waiting_purchase():
            return [turn for turn in await team.blocked_turns(cause="undone") if turn.task == "second"]

        (turn,) = await until(waiting_purchase)
        assert "charge(100)" in [effect.name for effect in turn.effects]
        assert world == before

        await team.accept_code(await team.blocked_turns(cause="undone"))
        (parked,) = await until(lambda: participant.parked)
        assert "left out or written off" in parked.reason
        assert (world.count("charge"), "ticket 2" in world) == (1, False)

        await participant.settle(parked.token, DidNotHappen())
        await until(lambda: "ticket 2" in world)
        assert world.count("charge") == 2


class Gateway(Agent, kind="gateway"):
    @handler
    async def on_price(self, ctx: Context, _: Price) -> None:
        await ctx.step(charge, PRICE)


class Customer(Agent, kind="wallet"):
    balance = value(int, default=150)

    @handler
    async def on_buy(self, ctx: Context, buy: Buy) -> None:
        if self.balance < PRICE:
            raise Rejected("not enough money")
        self.balance -= PRICE
        await ctx.call("gateway/main", Price())
        await ctx.step(act, f"ticket {buy.seat}")


async def test_nor_does_it_take_the_charge_that_an_agent_without_fields_has_made_for_that_one(tmp_path):
    world.clear()
    async with Participant(hosts=[Customer, Gateway], folder=tmp_path) as participant:
        team = participant.client
        await command(tmp_path, "epoch trigger --name good")
        await team.call(ANN, Buy("1", asks_hall=False), token="first")
        with pytest.raises(Rejected):
            await team.call(ANN, Buy("2", asks_hall=False), token="second")

        await command(tmp_path, "epoch restore good --leave-out first --yes")

        async def waiting_purchase():
            return [turn for turn in await team.blocked_turns(cause="undone") if turn.task == "second"]

        await team.accept_code(await until(waiting_purchase))
        (parked,) = await until(lambda: participant.parked)
        assert world == ["charge", "ticket 1"]

        await participant.settle(parked.token, DidNotHappen())
        await until(lambda: "ticket 2" in world)
        assert world.count("charge") == 2
