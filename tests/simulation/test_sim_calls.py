"""Calls under random faults, in the workload `calls` and in users' own simulations."""

import pytest

from participant import Agent, Context, handler, value
from simulations import simulate
from simulations.faults.swarm import generate_swarm_run
from simulations.run import run
from tests.simulation.async_agents import Pay, Tick

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("turns", [False, True])
def test_each_call_has_one_answer_and_a_seed_gives_one_run(turns):
    first, second = (run(generate_swarm_run(4, workload="calls", turns=turns, deploys=True)) for _ in range(2))
    assert first.ok, first.text
    assert first.probes["call.in_cut"]
    assert first.digest == second.digest


class Till(Agent, kind="till"):
    total = value(int, default=0)

    @handler
    def on_pay(self, ctx: Context, pay: Pay) -> int:
        self.total += pay.amount
        return self.total


class Payer(Agent, kind="payer"):
    paid = value(int, default=0)

    async def on_start(self, ctx: Context) -> None:
        ctx.after(0.2, Tick())

    @handler
    async def on_tick(self, ctx: Context, tick: Tick) -> None:
        self.paid = await ctx.call("till/a", Pay(1))
        ctx.after(0.2, tick)


def test_users_agents_call_each_other():
    seen = []

    def invariant(cut):
        cut.total(lambda agent, state: 0, lambda message: 0)
        if len(cut.agents()) == 2 and not cut.losses:
            seen.append(cut.state("payer/a")["paid"])
            assert cut.state("till/a")["total"] - seen[-1] in {0, 1}
            assert all(isinstance(message, Pay | Tick) for message in cut.messages())

    simulate(lambda: [Payer("a"), Till("a")], seeds=(1,), faults=["cut"], invariant=invariant)
    assert max(seen) > 5
    # Here the till is lost with a request. The payer waits for its timeout, which is not for ever.
    simulate(lambda: [Payer("a"), Till("a")], seeds=(2,), invariant=invariant)
