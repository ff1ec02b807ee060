"""Loops with commits and steps that are made of steps, under crashes, rollbacks and moves."""

import asyncio
from collections import Counter
from dataclasses import dataclass

import pytest

from cleancut import Agent, Context, current, handler, value
from simulations import simulate
from simulations.run import run
from simulations.sweeps.seeds import generate_run

pytestmark = [pytest.mark.simulation, pytest.mark.timeout(300)]


@pytest.mark.thorough
def test_handlers_continue_from_their_last_commit_in_every_kind_of_world():
    reached = Counter()
    worlds = set()
    for seed in range(14):
        what = generate_run(seed, workload="long-turns")
        outcome = run(what)
        assert outcome.ok, f"seed {seed}: {outcome.text}"
        reached.update(outcome.probes)
        worlds.add((what.options.turns, what.options.elsewhere))
    assert min(reached["long.from_a_commit"], reached["way.inner"], reached["way.seen_again"]) > 10
    assert len(worlds) == 4


@dataclass
class Go:
    pass


def tool(number: int) -> str:
    ctx = current().blocking
    return ctx.step(str, number, idempotent=True) + ctx.ask("well?")


class Looper(Agent, kind="looper"):
    found = value(list[str], default=[])

    @handler
    async def on_go(self, ctx: Context, go: Go) -> None:
        _ = ctx.committed  # declares that the state holds the position of the loop
        while len(self.found) < 4:
            number = len(self.found)
            self.found.append(
                await (ctx.step(tool, number, idempotent=True) if number % 2 else asyncio.to_thread(tool, number))
            )
            await ctx.commit()


def test_users_agents_commit_and_take_steps_from_threads_in_the_same_way_for_a_seed():
    wanted = ["0!", "1!", "2!", "3!"]

    def found(cut):
        return cut.state("looper/a")["found"]

    first, second = (
        simulate(
            lambda: [Looper("a"), Looper("b")],
            start=[("looper/a", Go())],
            invariant=lambda cut: found(cut) == wanted[: len(found(cut))],
            eventually=lambda cut: found(cut) == wanted,
            answer=lambda _: "!",
            faults=["crash"],
            seeds=range(3),
        )
        for _ in range(2)
    )
    assert [outcome.digest for outcome in first.outcomes] == [outcome.digest for outcome in second.outcomes]
