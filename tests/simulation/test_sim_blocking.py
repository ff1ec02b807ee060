"""Users' simulations run blocking handlers."""

import random
import threading

import pytest

from participant import Agent, BlockingContext, Context, handler, value
from simulations import simulate
from tests.simulation.async_agents import Pay, Tick

pytestmark = pytest.mark.simulation


class Account(Agent, kind="account"):
    balance = value(int, default=0)

    async def on_start(self, ctx: Context) -> None:
        ctx.after(0.5, Tick())

    @handler(blocking=True)
    def on_tick(self, ctx: BlockingContext, tick: Tick) -> None:
        assert threading.current_thread().name == f"turn of {self.id}"
        amount = random.randrange(9)
        self.balance -= amount
        ctx.send("account/a", Pay(amount))
        ctx.after(0.5, tick)

    @handler(blocking=True)
    def on_pay(self, ctx: BlockingContext, pay: Pay) -> None:
        self.balance += pay.amount


def test_blocking_handlers_give_the_same_run_for_the_same_seed():
    def run():
        balances = []
        done = simulate(
            lambda: [Account("a"), Account("b")],
            seeds=(1, 2),
            faults=["block-loop", "cut"],
            invariant=lambda cut: balances.append(cut.state("account/b")["balance"]),
        )
        assert min(balances) < 0
        return balances, [outcome.digest for outcome in done.outcomes]

    assert run() == run()
