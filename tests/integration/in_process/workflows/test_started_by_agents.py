"""`Context.start`: an agent starts a workflow."""

import pytest

from cleancut import Agent, CallFailed, Context, Rejected, Say, WorkflowContext, handler, value, workflow
from cleancut.testing import Cluster
from tests.integration.in_process.workflows.workflow_shop import both_modes

REFUNDS = []


@pytest.fixture(autouse=True)
def _no_refunds():
    REFUNDS.clear()


async def pay(cents: int) -> None:
    REFUNDS.append(cents)


@workflow
async def refund(ctx: WorkflowContext, customer: str, cents: int) -> str:
    await ctx.sleep("1d")
    await ctx.step(pay, cents, intent=cents)
    return customer


class Awaiting(Agent, kind="tenant"):
    @handler
    async def on_say(self, ctx: Context, say: Say) -> None:
        await ctx.start(refund, self.name, self.name, 500, labels={"reason": say.text})


class Plain(Agent, kind="tenant"):
    @handler
    def on_say(self, ctx: Context, say: Say) -> None:
        ctx.start(refund, self.name, self.name, 500, labels={"reason": say.text})


class Blocking(Agent, kind="tenant"):
    @handler(blocking=True)
    def on_say(self, ctx: Context, say: Say) -> None:
        ctx.start(refund, self.name, self.name, 500, labels={"reason": say.text})


@pytest.mark.parametrize("tenant", [Awaiting, Plain, Blocking])
async def test_the_workflow_is_listed_with_its_labels_and_has_a_result(tenant):
    async with Cluster(hosts=[tenant, refund]) as cluster:
        team = cluster.client
        await team.call("tenant/ann", Say("moved"), labels={"site": "north"})
        await cluster.idle()
        labels = {"site": "north", "reason": "moved"}
        (run,) = [run async for run in team.workflows(refund, state="open", labels=labels)]
        await cluster.advance("2d")
        assert await run.result() == "ann"


@both_modes
async def test_a_name_runs_once_whoever_starts_it_again(durability):
    async with Cluster(hosts=[Awaiting, refund], durability=durability) as cluster:
        await cluster.epoch()
        for _ in range(3):
            await cluster.client.call("tenant/ann", Say("moved"))
            await cluster.advance("13h")
            await cluster.crash("p1")
            await (cluster.resume() if durability == "turn" else cluster.restore())
        run = await cluster.client.start(refund, "ann", "ann", 500)
        await cluster.advance("2d")
        assert await run.result() == "ann"
        assert (await run.status()).state == "done"
    assert REFUNDS == [500]


async def test_a_rejected_turn_starts_nothing_and_stops_its_agent_if_it_has_acted():
    class Rejecting(Agent, kind="tenant"):
        deposit = value(int, default=500)

        @handler
        async def on_say(self, ctx: Context, say: Say) -> None:
            await ctx.step(pay, -self.deposit)
            await ctx.start(refund, self.name, self.name, 500)
            raise Rejected("no unit is free")

    async with Cluster(hosts=[Rejecting, refund]) as cluster:
        await cluster.send("tenant/ann", Say("rent"))
        await cluster.advance("2d")
        assert "has finished pay" in cluster.stopped["tenant/ann"]
    assert REFUNDS == [-500]


@pytest.mark.parametrize(
    ("method", "remedy"), [("start", 'refund, "name", customer, cents'), ("send", "start a workflow with start")]
)
async def test_a_wrong_start_names_its_remedy(method, remedy):
    class Mistaken(Agent, kind="tenant"):
        @handler
        def on_say(self, ctx: Context, say: Say) -> None:
            getattr(ctx, method)(refund, self.name, 500)

    async with Cluster(hosts=[Mistaken, refund]) as cluster:
        with pytest.raises(CallFailed, match=remedy):
            await cluster.client.call("tenant/ann", Say("moved"))
